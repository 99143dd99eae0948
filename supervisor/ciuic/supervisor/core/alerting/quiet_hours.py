"""The reader's clock: quiet hours, and the days of the digest. Times are UTC seconds."""

from datetime import datetime, time, timedelta
from zoneinfo import ZoneInfo

from ciuic.config.sections.alerts import Receiver


def quiet_until(receiver: Receiver, now: float) -> float:
    """When the quiet hours that `now` lies in are over; 0.0: they are not on."""
    if not receiver.quiet:
        return 0.0
    begin, end = map(time.fromisoformat, receiver.quiet.split("-"))
    here = datetime.fromtimestamp(now, ZoneInfo(receiver.time_zone))
    inside = begin <= here.time() < end if begin < end else here.time() >= begin or here.time() < end
    if not inside or begin == end:
        return 0.0
    over = here.replace(hour=end.hour, minute=end.minute, second=0, microsecond=0)
    # The wall clock's next `end`: where the clock is changed that night, the hour is the reader's.
    over = over if over > here else over + timedelta(days=1)
    return over.timestamp()


def digest_day(receiver: Receiver, now: float) -> tuple[str, float] | None:
    """(day, when it was due) of the newest digest that is due by now on the reader's calendar; None without digests."""
    if not receiver.digest:
        return None
    at, here = time.fromisoformat(receiver.digest), datetime.fromtimestamp(now, ZoneInfo(receiver.time_zone))
    due = here.replace(hour=at.hour, minute=at.minute, second=0, microsecond=0)
    due = due if due <= here else due - timedelta(days=1)
    return due.date().isoformat(), due.timestamp()
