"""Replaces HTTP requests with a recording mock, and records and blocks the use of any address except loopback.

`recording_environment` installs this file as `sitecustomize`, so that it runs in every Python process of a program.
"""

import ipaddress
import json
import os
import shutil
import sys
from pathlib import Path

_LOG_NAME = "requests.jsonl"


def recording_environment(folder):
    """Return environment variables with which Python processes record their requests in a folder."""
    shutil.copy(__file__, folder / "sitecustomize.py")
    return {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), os.environ["PYTHONPATH"]])}


def read_records(folder, kind):
    """Return the command line of each `process`, or the target of each `request`."""
    records = map(json.loads, (folder / _LOG_NAME).read_text(encoding="utf-8").splitlines())
    return [record[kind] for record in records if kind in record]


def _record(**fields):
    with Path(__file__).with_name(_LOG_NAME).open("a", encoding="utf-8") as log:
        log.write(json.dumps(fields) + "\n")


def _block(target):
    _record(request=target)
    raise ConnectionRefusedError(f"the test has blocked a request to {target}")


def _is_local(host):
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host in (None, "", "localhost")
    return address.is_loopback or address.is_unspecified


def _on_audit_event(event, arguments):
    if event == "urllib.Request":
        _block(arguments[0])
    elif event in ("socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"):
        if not _is_local(arguments[0]):
            _block(str(arguments[0]))
    elif event in ("socket.connect", "socket.sendto", "socket.sendmsg"):
        address = arguments[1]
        if isinstance(address, tuple) and not _is_local(address[0]):
            _block(str(address[0]))


if __name__ == "sitecustomize":
    import requests

    requests.Session.send = lambda session, request, **options: _block(request.url)
    sys.addaudithook(_on_audit_event)
    _record(process=" ".join(sys.orig_argv))
