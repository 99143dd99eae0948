"""Replication errors keep their code in the status file, and no secret in their arguments."""

import pytest

from ciuic.config.sections.copies import Service
from ciuic.formats.layout import RunDir
from ciuic.replicas.bucket import Bucket
from ciuic.replicas.report import Report, read_report, report_path, write_report
from ciuic.replicas.store import StoreError
from ciuic.replicas.target import Kind
from tests.messages.coded import Coded

SECRET = "not-a-real-secret"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"{SECRET} timed out", Coded("storage.timeout")),
        (f"status code: 403 <Code>Denied</Code><Message>{SECRET}</Message>", "HTTP 403 Denied ***"),
        pytest.param("x" * 290 + SECRET, "x" * 290 + "***", id="secret-at-the-cut"),
    ],
)
def test_a_stored_error_keeps_its_code_and_no_secret(tmp_path, text, expected):
    environment = {"AWS_ACCESS_KEY_ID": "test-id", "AWS_SECRET_ACCESS_KEY": SECRET}
    bucket = Bucket("bucket", "s3://bucket", Service(endpoint="http://127.0.0.1"), environment)
    with pytest.raises(StoreError) as caught, bucket.told():
        raise OSError(text)
    run = RunDir(path=tmp_path)
    write_report(run, Kind.MIRROR, Report(text=str(caught.value)))
    assert read_report(run, Kind.MIRROR).text == Coded("errors.located", where="s3://bucket", what=expected)
    assert SECRET[:8] not in report_path(run, Kind.MIRROR).read_text()
