"""Records the invitation codes used on this machine, so that each code is tried only once, even across restarts.

Otherwise, an attacker who impersonates the inviter would get another guess each time the user enters the code.
"""

from p2pfl.storage.files.home import home
from p2pfl.storage.files.json_file import JsonFile

_MAX_STORED_CODES = 100  # far more codes than a user enters before an invitation expires


def network_for_code(code: str) -> str | None:
    """Return the network joined with an invitation code, "" if the attempt failed, or None if the code is unused.

    Raises:
        UsageError: The file of used codes cannot be read.
    """
    return (_codes_file().read() or {}).get(code)


def mark_code_used(code: str) -> bool:
    """Mark an invitation code as used, and return False if it had already been used. Raises UsageError."""
    return _record_attempt(code, "")


def record_joined_network(code: str, network: str) -> None:
    """Record the network joined with an invitation code, so that the command can be repeated. Raises UsageError."""
    _record_attempt(code, network)


def _record_attempt(code: str, network: str) -> bool:
    """Store the outcome of trying an invitation code, and return False if the code had already been used.

    `network` is the name of the network that was joined, or "" for an attempt that has not succeeded.
    """
    file = _codes_file()
    with file.locked() as stored:
        tried = stored or {}
        is_new = code not in tried
        if is_new or network:  # a repeated attempt must not erase the network that an earlier one joined
            earlier_entries = [(other, joined) for other, joined in tried.items() if other != code]
            newest_first = [(code, network), *earlier_entries]
            file.write(dict(newest_first[:_MAX_STORED_CODES]))
    return is_new


def _codes_file() -> JsonFile[dict[str, str]]:
    """Return the JSON file that maps used invitation codes to the networks joined, most recent first."""
    path = home() / "tried-codes.json"
    return JsonFile(path, dict[str, str], lock=".tried-codes.lock", error_path=path)
