"""Reads ranges of an object in S3 only while it has the same ETag, which changes when somebody replaces the object.

`cat_ranges` of s3fs takes no condition. It would return bytes of the new object, at the positions of the old one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

REPLACED = (
    "it has been replaced since the run opened it. Put the old object back, or start again: a resume compares the new "
    "data with those of its checkpoint"
)
_MOST_REQUESTS = 128  # at a time


def is_s3(system: Any) -> bool:
    """Whether an fsspec file system is that of s3fs."""
    return hasattr(system, "call_s3")


def fetch_ranges(system: Any, path: str, etag: str, bounds: Sequence[tuple[int, int]]) -> list[bytes | BaseException]:
    """The bytes from each start to its stop, or the error of that request, as `cat_ranges` returns them."""
    import asyncio

    from fsspec.asyn import sync

    bucket, key, version = system.split_path(path)
    arguments = {"Bucket": bucket, "Key": key, "IfMatch": etag, **system.req_kw}
    if version:
        arguments["VersionId"] = version

    async def fetch(start: int, stop: int, free_requests: asyncio.Semaphore) -> bytes:
        async with free_requests:
            try:
                answer = await system._call_s3("get_object", Range=f"bytes={start}-{stop - 1}", **arguments)
            except OSError as error:
                if _has_failed_condition(error):
                    raise OSError(REPLACED) from error
                raise
            try:
                return bytes(await answer["Body"].read())
            finally:
                answer["Body"].close()

    async def fetch_all() -> list[bytes | BaseException]:
        free_requests = asyncio.Semaphore(_MOST_REQUESTS)
        return await asyncio.gather(*(fetch(*bound, free_requests) for bound in bounds), return_exceptions=True)

    answers: list[bytes | BaseException] = sync(system.loop, fetch_all)
    return answers


def _has_failed_condition(error: OSError) -> bool:
    """s3fs raises an OSError, whose cause is the error of botocore."""
    response = getattr(error.__cause__, "response", {})
    return bool(response.get("Error", {}).get("Code") == "PreconditionFailed")
