"""Defines the limits of control messages, and the field types that enforce them when a message is decoded."""

from typing import Annotated, TypeAlias

from msgspec import Meta

from p2pfl.limits import MAX_MEMBERS

MAX_MESSAGE_BYTES = 1 << 18
MAX_EXTENSION_BYTES = 1 << 17  # maximum size of an `Extension` body
MAX_MEMBERS_WITHOUT_GOSSIP = 512  # a forwarder takes no part in gossip
MAX_MESH_MEMBERS = 12  # in a network of up to this many members, every pair is linked
ID_PREFIX_CHARS = 12  # 60 bits of a peer ID
GOSSIP_KEY_BYTES = 8
MAX_GOSSIP_KEYS = 4 * MAX_MEMBERS  # per message
MAX_UNLINKED_PER_MEMBER = 64  # maximum number of unreachable members that one newcomer can declare
MAX_REFUSAL_CHARS = 2048
MAX_UNLINKED_PAIRS = 512  # maximum number of member pairs whose edge a run omits
MAX_ROUND = 1 << 40
MAX_SECONDS = 1e9
# Maximum ledger entries per message, 32 bytes each. More entries let a peer verify after a longer absence.
MAX_LEDGER_DIGESTS = 2048

ShortText: TypeAlias = Annotated[str, Meta(max_length=128)]
Text: TypeAlias = Annotated[str, Meta(max_length=512)]
Id: TypeAlias = Annotated[str, Meta(min_length=8, max_length=64, pattern=r"^[a-z0-9]+$")]
SeatText: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]
Count: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ROUND)]
Milliseconds: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 62)]  # since the Unix epoch
Size: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 44)]
SettingValue: TypeAlias = Annotated[str, Meta(max_length=1 << 14)] | int | float | bool
Settings: TypeAlias = Annotated[dict[Annotated[str, Meta(max_length=64)], SettingValue], Meta(max_length=64)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Addresses: TypeAlias = Annotated[tuple[ShortText, ...], Meta(max_length=16)]
CodeDigests: TypeAlias = Annotated[dict[Annotated[str, Meta(max_length=64)], ShortText], Meta(max_length=16)]

Digest: TypeAlias = Annotated[bytes, Meta(max_length=32)]
Key: TypeAlias = Annotated[bytes, Meta(max_length=32)]
Ciphertext: TypeAlias = Annotated[bytes, Meta(max_length=64)]
Signature: TypeAlias = Annotated[bytes, Meta(max_length=64)]

BytesByPeer: TypeAlias = Annotated[tuple[tuple[Id, Ciphertext], ...], Meta(max_length=MAX_MEMBERS)]

EncodedSchema: TypeAlias = Annotated[bytes, Meta(max_length=1 << 16)]
