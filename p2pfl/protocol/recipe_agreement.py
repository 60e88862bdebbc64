"""Merges the settings that peers request into one recipe before the first round."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from p2pfl.types import AUTO, Setting

# Mutually exclusive settings. A request for one setting also decides its counterpart.
_EXCLUSIVE_SETTINGS: Mapping[str, str] = {"epochs": "steps", "steps": "epochs", "epsilon": "noise", "noise": "epsilon"}
_PRIVACY_SETTINGS = ("epsilon", "noise", "secure")  # privacy settings that error messages never suggest dropping


@dataclass(frozen=True)
class SettingConflict:
    """A conflict between two users who requested different values of a setting, or mutually exclusive settings."""

    setting: str
    agreed_value: Setting
    requested_by: str  # name of the peer whose value takes precedence
    local_setting: str
    local_value: Setting
    verb: str = "asked for"

    @property
    def _lacks_privacy(self) -> bool:
        return self.local_setting in _PRIVACY_SETTINGS and not self.agreed_value

    def describe_for_query(self) -> str:
        """Return the message for a statistics query, which is sent as the setting `model` and cannot be left out."""
        if self._lacks_privacy:
            return str(self)
        if self.setting == "model":
            return f"{self.requested_by} {self.verb} {self.agreed_value}, but you asked for {self.local_value}"
        return self._describe_difference()

    def _describe_difference(self) -> str:
        return (
            f"{self.requested_by} {self.verb} {self.setting}={self.agreed_value}, but you asked for "
            f"{self.local_setting}={self.local_value}"
        )

    def __str__(self) -> str:
        if self._lacks_privacy:
            return (
                f"{self.requested_by} trains without {self.local_setting}, which you requested. "
                f"Start all peers with --{self.local_setting}, or add --run NAME to train separately."
            )
        return (
            f"{self._describe_difference()}; "
            f"leave out --{self.local_setting.replace('_', '-')}, or add --run NAME to train separately"
        )


def merge_settings(requests: Iterable[tuple[str, Mapping[str, Setting]]]) -> dict[str, Setting]:
    """Merge the settings that the peers requested, resolving conflicts in favor of the peer with the lowest seat.

    An explicit value always takes precedence over a default, regardless of seat. A second machine that is started
    without flags therefore never overrides the flags of the first. It also takes precedence over a `model` or `rounds`
    of "auto".

    Args:
        requests: The name and the explicit settings of each peer, in seat order.
    """
    settings: dict[str, Setting] = {}
    for requested in (_effective_settings(peer_settings) for _, peer_settings in requests):
        for key in sorted(requested):
            is_open = key not in settings or _is_open(key, settings[key])
            if is_open and _EXCLUSIVE_SETTINGS.get(key) not in settings:
                settings[key] = requested[key]
    return dict(sorted(settings.items()))


def find_conflict(
    local_settings: Mapping[str, Setting],
    agreed_settings: Mapping[str, Setting],
    requests: Iterable[tuple[str, Mapping[str, Setting]]],
) -> SettingConflict | None:
    """Return the first conflict between this peer's requested settings and the agreed settings, or None."""
    requests, local_settings = list(requests), _effective_settings(local_settings)
    for key in sorted(local_settings):
        setting = key if key in agreed_settings else _EXCLUSIVE_SETTINGS.get(key, key)
        if (setting != key and not local_settings[key]) or _is_open(key, local_settings[key]):
            continue  # a disabled or automatic setting does not count as requested
        if setting in agreed_settings and (setting, agreed_settings[setting]) != (key, local_settings[key]):
            requested_by = next(
                (name for name, requested in requests if requested.get(setting) == agreed_settings[setting]),
                "the network",
            )
            return SettingConflict(setting, agreed_settings[setting], requested_by, key, local_settings[key])
    return None


def has_noise(settings: Mapping[str, Setting]) -> bool:
    return bool(settings.get("epsilon") or settings.get("noise"))


def code_mismatch_message(
    other_name: str, settings: Mapping[str, Setting], local_digests: Mapping[str, str], other_digests: Mapping[str, str]
) -> str:
    """Return an error message if two peers have different code for the same custom function, or else an empty string.

    Functions for which only one side reports a digest are assumed to be identical.

    Args:
        other_name: The name of the other peer or network.
        settings: The agreed settings.
        local_digests: The digests of this peer's custom functions, keyed by setting.
        other_digests: The digests of the other side's custom functions, keyed by setting.
    """
    mismatches = [
        f"{key} {settings.get(key)}"
        for key in sorted(local_digests.keys() & other_digests.keys())
        if local_digests[key] != other_digests[key]
    ]
    if not mismatches:
        return ""
    return (
        f"{other_name} and this peer have different code for {' and '.join(mismatches)}. Copy the file from one "
        "machine to the other and restart the peer."
    )


def _is_open(key: str, value: Setting) -> bool:
    return key in ("model", "rounds") and value == AUTO


def _effective_settings(requested: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return the settings without zero values whose mutually exclusive counterpart is set.

    A resumed run contains both settings, for example epsilon = 0 and noise = 1.
    """
    return {
        key: value for key, value in requested.items() if value or not requested.get(_EXCLUSIVE_SETTINGS.get(key, ""))
    }
