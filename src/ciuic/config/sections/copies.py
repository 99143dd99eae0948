"""[mirror] and [backup]: checkpoint replicas, made in the background by the supervisor."""

import re
from typing import Annotated, Literal

from pydantic import Field

from ciuic.config.sections.base import Section
from ciuic.messages import Message
from ciuic.system.errors import located

_ADDRESS = re.compile(r"https?://[A-Za-z0-9.\[\]:-]+\Z")


class _Copied(Section):
    """What both have in common."""

    period_minutes: Annotated[float, Field(ge=0, le=60 * 24 * 30)] = 0.0
    """Minimum time between replications. 0 always replicates the newest checkpoint; older ones are skipped, not
    queued."""
    keep_last: Annotated[int, Field(ge=1)] = 3
    """Number of complete replicas to keep."""
    bandwidth_mb_s: Annotated[float, Field(ge=0)] = 0.0
    """Upload and download limit in MB/s; 0: no limit."""
    alert_minutes: Annotated[float, Field(ge=0)] = 30.0
    """Alert when the replica has lagged behind the newest checkpoint for this long."""


class Service(Section):
    """An S3-compatible service. Keys come from the environment only (AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY)."""

    endpoint: str = ""
    """URL of an S3-compatible service (MinIO, Ceph, OSS, COS), without bucket, path or user; "" uses Amazon S3."""
    region: str = "us-east-1"
    """Region that requests are signed for; OSS and COS check it."""
    style: Literal["path", "virtual-host"] = "path"
    """Bucket addressing style: `virtual-host` for OSS and COS, `path` for MinIO and Ceph."""
    request_timeout_s: Annotated[float, Field(ge=1, le=3600)] = 60.0
    """Timeout after which a request is retried. A request transfers at most 32 MiB."""
    encryption: Literal["", "AES256", "aws:kms", "aws:kms:dsse", "sse-c"] = ""
    """Server-side encryption to request; "" uses the bucket's default. `sse-c` takes its key from
    AWS_SSE_CUSTOMER_KEY_BASE64."""
    kms_key_id: str = ""
    """ID, alias or ARN of the key for `aws:kms` and `aws:kms:dsse`; "" uses the service's default key."""

    def contradictions(self) -> list[str]:
        if self.endpoint and not _ADDRESS.match(self.endpoint):
            # Not echoed: whoever writes a key into an address must not find it in a log.
            return [located("endpoint", Message("config.endpoint_format"))]
        if self.kms_key_id and not self.encryption.startswith("aws:kms"):
            return [located("kms_key_id", Message("storage.needs_kms"))]
        return []


class Mirror(_Copied, Service):
    """Replicas in object storage. The label `ciuic.io/checkpoint-path` sets the destination; credentials come only from the environment."""


class Backup(_Copied):
    """A second directory, on another file system."""

    directory: str = ""
    """Absolute path of the destination; "" disables backups. Each replica is a checkpoint directory that can be
    moved back."""
    period_minutes: Annotated[float, Field(ge=0, le=60 * 24 * 30)] = 60.0

    def contradictions(self) -> list[str]:
        if self.directory and not self.directory.startswith("/"):
            return [located("directory", Message("config.not_absolute", path=repr(self.directory)))]
        return []
