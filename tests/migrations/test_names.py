"""Tests that renaming changes no hash by which a stored sweep recognizes a user's function."""

import pytest

import p2pfl
from p2pfl.migrations.code_digests import hash_function_code

# Computed with format 2. Only classes in `_RELEASED_METHODS` hash alike on every Python version.
DIGESTS = {
    "Compressor": "cc09bbe203c357972700bd8ee1480945",
    "Data": "d17a2fb86e8b177a268fc7588b6924b2",
    "Schedule": "98a0e7d4af35c41b4bd86b71272782d8",
    "Topology": "c4e94981e9008019cd49195c0e24a02f",
    "average": "180a1c9be885eed88484bde0789d8012",
    "build_model": "32544e8a3ee9d699e2979684b176af90",
    "connect": "afe5b790f0a3e4e7f47b9a3eb03946eb",
    "create_network": "67e9598cb562905635f224d31d453623",
    "federate": "c5ea8f8c1e0667ce523eed36f72789c3",
    "join_network": "d7ea7d691484a61111f6ae9f4f7bcc02",
    "load_data": "a872da3c188bff8ef586a6e50208fd34",
    "load_model": "db24fb6f3b2a6be1ff43a59e39d49c34",
    "load_run": "d0072bb6717d1d2f6b3c048b98d17b2a",
    "load_topology": "54764853f13963ad0bae5578dc5f8bc2",
    "recommend": "94c373255f6f660eb0ad26b625349ae3",
    "sandbox": "7411dd1aaf3bfbb536ff93d7b7e3fa2e",
    "secure_statistics": "f0a572e61292e715542ec070a1073952",
    "sendable": "c766ce7dd78964ed92e427fc73562276",
    "simulate": "d17d7b5e164be11a97ad6de215553cbf",
    "sweep": "d96e5c24240f9c6149b4c78ae902cbbd",
    "workers": "9935d89b3661d1e69cf43f146191882b",
}


@pytest.mark.parametrize("name", DIGESTS)
def test_public_name_keeps_its_digest(name):
    assert hash_function_code(getattr(p2pfl, name)) == DIGESTS[name]


def test_moved_module_keeps_its_digest():
    from p2pfl.analysis.plots import style

    assert hash_function_code(style) == "9694e6c04a24ea15d3700564ad755cf1"


def test_renamed_function_keeps_its_digest():
    digest_of_format_7 = "776e3141893057fc636650dc840f7526"
    assert hash_function_code(p2pfl.analysis.steady_state_mean) == digest_of_format_7
