"""An agent's view of the other agents, and its share in keeping their summary (src/ciuic/formats/protocol/peers.py)."""

from collections import deque

from ciuic.formats.layout import AttemptDir
from ciuic.formats.protocol.heartbeat import Heartbeat, read_beat
from ciuic.formats.protocol.peers import BATCH, Facts, SummaryFiles, beat_of, facts_of
from ciuic.system import nfs

PATIENCE_S = 3.0  # with the agent that has claimed the next summary
_MARKERS_S = 10.0


class PeerView:
    """All nodes' heartbeats (`beats`), this one's too. `unpublished`: the summary lacks our newest facts."""

    def __init__(self, place: AttemptDir, attempt: int, agents: int) -> None:
        self.beats: dict[str, Heartbeat] = {}
        self.unpublished = False
        self._place, self._attempt, self._agents = place, attempt, agents
        self._files = SummaryFiles(place)
        self._own: Heartbeat | None = None
        self._facts: Facts = {}
        self._marked = False
        self._seen, self._seen_at = (0, 0), 0.0  # the summary's number and claims, and since when
        self._markers_at = float("-inf")
        self._unread: deque[str] = deque()

    def announce(self, beat: Heartbeat) -> bool:
        """Take this node's heartbeat, which has been written. True if the others must hear of it."""
        facts = facts_of(beat)
        changed, self._own, self._facts = facts != self._facts, beat, facts
        self.beats[beat.node] = beat
        if changed and self._agents > 1:
            self.unpublished, self._marked = True, False
        return changed and self._agents > 1

    def poll(self, now: float, *, urgent: bool) -> None:
        """Read the summary, and write the next one if that is due.

        Raises:
            OSError: the summary cannot be kept, as on a full disk. Some heartbeats have been read in its place.
        """
        if self._own is None:
            self._read_beats(BATCH if urgent or not self.beats else 1)
        elif self._agents > 1:
            try:
                self._exchange(self._own, now)
            except OSError:
                self._read_beats(BATCH if urgent else 1)
                raise

    def _exchange(self, own: Heartbeat, now: float) -> None:
        self._read(own, now)
        free = not self._files.newest.claims or now - self._seen_at > PATIENCE_S
        if free and (self.unpublished or self._abandoned(now)) and self._files.claim():
            self._files.write(own)
            self._read(own, now)
        if self.unpublished and not self._marked:
            self._files.mark(own)
            self._marked = True

    def _read(self, own: Heartbeat, now: float) -> None:
        summary = self._files.read()
        if summary.number != self._seen[0]:
            for node, (sequence, facts) in summary.nodes.items():
                if node not in self.beats or self.beats[node].sequence < sequence:
                    self.beats[node] = beat_of(node, self._attempt, sequence, facts)
        self.unpublished = summary.nodes.get(own.node, (0, None))[1] != self._facts
        if (summary.number, summary.claims) != self._seen:
            self._seen, self._seen_at = (summary.number, summary.claims), now

    def _abandoned(self, now: float) -> bool:
        """Whether markers are left although nobody writes: their agents have exited."""
        if now - self._seen_at <= PATIENCE_S or now - self._markers_at < _MARKERS_S:
            return False
        self._markers_at = now
        return bool(self._files.marked())

    def _read_beats(self, most: int) -> None:
        if not self._unread:
            self._unread.extend(sorted(nfs.names(self._place.beats)))
        for _ in range(min(most, len(self._unread))):
            beat = read_beat(self._place.beat(node := self._unread.popleft()))
            if beat is not None and beat.attempt == self._attempt:
                self.beats[node] = beat
