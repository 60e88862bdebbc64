"""Lists and explains the reason codes for rejecting or dropping data from another machine.

A reason code is a short fixed phrase that can be counted. It labels metrics and log lines and is part of every
rejection. Information about a particular case belongs in the accompanying detail text. Codes are never renamed, because
dashboards and runs saved on disk outlive releases. A test checks that the package uses exactly these codes.
"""

from collections.abc import Mapping

CONNECTION: Mapping[str, str] = {
    "no TLS": (
        "The remote peer used plain HTTP, but this peer accepts only encrypted connections. Start the remote peer "
        "without --insecure."
    ),
    "old TLS": "The remote machine does not support TLS 1.3. Update Python or OpenSSL on that machine.",
    "no certificate": "The client presented no certificate for this network. It may be a port scanner, a browser or "
    "a peer without the network key.",
    "foreign certificate": "The remote peer is a member of another network, or its network key is outdated. Give that "
    "peer the current token of this network.",
    "other network": ("The remote peer belongs to another network. Check --network on both machines."),
    "other run": ("The remote peer belongs to another run of the network, or was started with another --run."),
    "former key": "The remote peer used a network key that has been replaced. To admit it, print the new token here "
    "with 'p2pfl network token NAME' and enter it on that machine with 'p2pfl network join --replace -'.",
    "unknown name": "The host name could not be resolved. Check its spelling, or use the IP address.",
    "other key": "The remote peer uses another key. Either the network key changed while this machine was offline, "
    "or that peer belongs to a different network.",
    "other mode": "The remote member runs another command (p2pfl start, serve or forward), so it can only forward "
    "connections for this peer.",
    "proxy": "The proxy in HTTPS_PROXY cannot be reached, refused the connection, or intercepts TLS. Run "
    "'p2pfl doctor' for details.",
    "unknown ticket": "The client presented a ticket that has expired or belongs to another peer. A member may be "
    "testing whether it can dial a peer that shares this address.",
    "too many streams": "A member asked this peer to forward more connections than it allows. Make a second member "
    "reachable.",
    "wrong code": "The joining peer entered the wrong invitation code or is guessing codes. Create a new invitation.",
    "banned there": "The remote member reports that this peer has been banned from the network.",
    "banned": "The remote peer has been banned from the network by one of the members.",
    "handshake too slow": "The TLS handshake timed out. The remote machine may be overloaded, or a client may be "
    "holding connections open.",
    "broken handshake": "The TLS handshake was aborted. The client may be a port scanner, or the connection was "
    "interrupted.",
    "said nothing": "The client opened a connection but sent no handshake message in time. It may be a port scanner "
    "or an unresponsive machine.",
    "too many connections": "A single address or peer has opened more connections than a peer allows. Check what "
    "is running on that machine.",
    "no descriptors": "This process has run out of file descriptors. Raise the limit, for example with 'ulimit -n "
    "4096'.",
    "too many requests": "The client exceeded the request rate limit. Check what is running on that machine.",
    "no free slot": "The remote peer requested a download while all upload slots were in use. It will retry.",
    "receiver too slow": "The remote peer downloaded data more slowly than the minimum allowed rate. Its connection "
    "is slow, or it is stalling on purpose.",
    "receiver gone": "The remote peer disconnected during a download.",
    "compressed": "The request had a compressed body, which p2pfl peers never send.",
    "has a body": "The request had a body, but peers accept no uploads and never send such requests.",
    "from a web page": "A web page open in a browser tried to send a request to this peer.",
}

HELLO: Mapping[str, str] = {
    "no hello": "The client's first message was not a p2pfl handshake. It may be another program or an incompatible "
    "version of p2pfl.",
    "no common version": "The two peers have no protocol version in common. Update p2pfl on the machine with the "
    "older version.",
    "wrong peer id": "The peer ID in the handshake does not match the remote peer's key. The peer is malicious, or "
    "its configuration was copied.",
    "bad signature": "A signature does not match the signed data. The data was modified in transit or forged.",
    "impossible settings": "The remote peer requested invalid training settings. Update p2pfl on the machine with "
    "the older version.",
    "duplicate seat": (
        "Two peers claim the same position (seat) in the member list. Give each peer a different "
        "--part or a different name."
    ),
    "duplicate identity": "Two processes are using the same peer identity. Stop one of them, or give it a separate "
    "P2PFL_HOME.",
    "self": "This peer connected to its own address.",
    "second connection": "Two peers connected to each other at the same time, so the redundant connection was closed.",
    "schema mismatch": (
        "The remote peer's model has different tensors. Use the same --model and the same kind of data on all peers."
    ),
}

MESSAGE: Mapping[str, str] = {
    "malformed message": "The remote peer sent data that is not a valid protocol message. It runs an incompatible "
    "version or is malicious.",
    "message too long": "A control message exceeded the size limit. The sender runs an incompatible version or is "
    "malicious.",
    "too many messages": "The remote peer exceeded the rate limit for control messages. It runs a faulty version or "
    "is malicious.",
    "does not read": "The remote peer is not reading the messages sent to it. It is unresponsive, or is trying to "
    "exhaust this peer's memory.",
    "foreign record": "The remote peer sent a record about another peer that only that peer may issue. The sender is "
    "malicious or runs an incompatible version.",
    "bad key": "The new network key sent by the remote peer has the wrong length. The sender runs an incompatible "
    "version or is malicious.",
    "bad ban": "The remote peer tried to ban itself or an invalid peer ID. It runs an incompatible version or is "
    "malicious.",
    "too many bans": "The remote peer sent a ban list that exceeds the size limit, so it may be malicious. If the "
    "bans are legitimate, create a new network.",
    "key change too far ahead": "The remote peer claims more network key rotations than can have occurred, which "
    "indicates a malicious peer.",
    "not understood": "An internal error occurred while handling a message. This is a bug in p2pfl, so please report "
    "it and include the log.",
}

SHARE: Mapping[str, str] = {
    "late": "The neighbor's model arrived after this peer had finished averaging for the round. That peer is slower "
    "than its neighbors.",
    "missing": "The neighbor's model did not arrive before the round's deadline. That peer is slow, offline or "
    "unreachable.",
    "missing slice": "The slice of the model that the neighbor averages did not arrive, so it keeps the local values "
    "in that round.",
    "partly averaged": "The neighbor's model is in only some slices of the average, because it did not reach every "
    "member in time.",
    "foreign": "The model came from a peer that is not a neighbor in that round. The peers' member lists differ "
    "temporarily.",
    "no sum": "A masked model arrived, but the receiving peer computes no secure sum in that round because it has "
    "too few senders.",
    "other masks": "The model was masked for different senders, keys or weights than the receiving peer expects. The "
    "peers will synchronize their member lists.",
    "incomplete sum": "Another sender's masked model was missing, and a secure sum can only be unmasked when it is "
    "complete.",
    "masks not told": "The other senders did not provide the values needed to unmask the secure sum in time.",
    "masks stay": "The secure sum is still random noise after unmasking. One of the senders sent an invalid masked "
    "model.",
    "withheld": "The neighbor withheld its model, either because its privacy settings do not allow this recipient or "
    "because the model has diverged. In the first case, ask the data owner for a privacy budget.",
    "ledger put back": "The sender's privacy ledger is missing releases that were received from it earlier. The "
    "ledger was rolled back or copied.",
    "in doubt": "The connection was lost during a pairwise model exchange, so the exchange may have completed only "
    "on the other peer.",
    "second share": "The sender offered two different models for the same round. Only the first one is used.",
    "view mismatch": "The two peers used different member lists for that round. They will synchronize their lists.",
    "recipe mismatch": "The model was trained with different settings than the rest of the network uses. Restart the "
    "peer that sent it.",
    "wrong size": "The payload does not have the size expected for the model. The sender runs an incompatible "
    "version or is malicious.",
    "malformed header": "The payload's header does not match this network's model. The sender runs an incompatible "
    "version or is malicious.",
    "malformed share": "The payload is not valid output of this network's compressor. The sender runs an "
    "incompatible version or is malicious.",
    "not finite": ("The model contains NaN or infinite values because its training diverged. Lower --lr."),
    "absurd norm": "The model's norm is more than 1,000 times that of the receiving peer's model. The sender's "
    "training diverged, or the sender is malicious.",
    "exploded": (
        "The model's weights are far larger than those of the other models in that round because its training "
        "diverged. "
        "Lower --lr."
    ),
    "exploded sum": "The secure sum of the masked models is far too large because the training of one sender diverged.",
    "former share": "The model includes a contribution that the receiving peer sent before it went offline. The next "
    "model will not include it.",
    "gap": "The update is a difference from an earlier model that did not arrive. The next update will contain the "
    "full model.",
    "wrong payload": "The payload does not match its signed hash. It was modified in transit or by its sender.",
    "other receiver": "The model offer was addressed to a different peer and was forwarded, which indicates a "
    "malicious peer.",
    "former instance": "The model offer dates from before its sender's last restart, so it is a replay of an old "
    "message.",
    "replayed": "The model offer has already been received, so it is a replay of an old message.",
    "not for you": "The remote peer tried to download a payload that is intended for a different peer.",
    "gone": "The sender withdrew the payload before it was downloaded, because the sender had already moved on.",
    "refused": "The sender refused to serve the payload. Check the log of that peer.",
    "unreachable": "The sender did not respond at any of its addresses. It is offline or blocked by a firewall.",
    "wrong peer": "A different peer answered at the sender's address, so nothing was downloaded from it.",
    "busy": "The sender had no free upload slot for the payload before the deadline.",
    "too slow": "The payload arrived more slowly than the minimum allowed rate. The connection is slow, or the "
    "sender is stalling on purpose.",
    "broken off": "The connection was closed before the payload was fully transferred.",
    "encoded body": "The payload arrived with compressed or chunked HTTP encoding, which p2pfl peers never use.",
}

ANNOUNCEMENT: Mapping[str, str] = {
    "bad name": "A discovery announcement on the LAN has an invalid service name.",
    "bad text": "A discovery announcement on the LAN has missing or invalid required fields.",
    "bad address": "A discovery announcement on the LAN contains no usable address.",
}

RELAY: Mapping[str, str] = {
    "a key that is none": "A member's public key on the relay cannot be used for encryption. That member or the "
    "relay is malicious.",
    "a stranger": "The sender is not a registered member of that round. A member must upload its public key to the "
    "relay before it can take part.",
    "another beginning of the round": "The round has been restarted on the relay since this member last connected. "
    "Use a different --round.",
    "another body": "The uploaded data does not match its signed hash, so it was modified in transit.",
    "another size": "The encrypted data has the wrong size. It belongs to a different model or an incompatible "
    "version, or the relay is malicious.",
    "another sum": "The encrypted sum failed verification: it omits a model, includes a model twice or has been "
    "modified.",
    "another sum than before": "The relay returned a second, different sum for the same round. The second sum is not "
    "decrypted.",
    "another's card": "A member's public key record can only be uploaded by the member that signed it.",
    "another's key": "A member's public key record is signed with a different key than the one that it names.",
    "cut off": "The connection to the relay was closed during an upload. Try again.",
    "full": "The relay has reached its limit on members or groups. See 'p2pfl relay --help'.",
    "malformed": "The data is not a valid relay record. The sender runs an incompatible version or is malicious.",
    "no address": "The request does not contain a valid group address, which consists of 52 letters and digits.",
    "no beginning of the round": "The relay has lost the record that started the round. Use a different --round.",
    "no ciphertexts": "The data returned by the relay is not a valid encrypted sum. The relay runs an incompatible "
    "version or is malicious.",
    "no key": "The encrypted message for this member does not contain a valid key. The member that started the round "
    "is malicious.",
    "no length": "The request has no Content-Length header, which p2pfl members always send.",
    "no letter for this member": "The key for the round was not encrypted for this member. Use a different --round.",
    "no round": "That round has not started on the relay. The members must upload their public keys first.",
    "no weight": "The total weight of the models in the sum is not positive, which indicates a malicious member.",
    "no whole numbers": "The sum does not decrypt to a valid model. It has been modified, or one of the members is "
    "malicious.",
    "not of the group": "The data is not signed with the group's key. It comes from a member of another network or is "
    "forged.",
    "not signed": "The request is not signed. It comes from another program or an incompatible version of p2pfl.",
    "over": "The relay has deleted that round to make room for later rounds. Use a higher --round.",
    "too large": "The upload exceeds the relay's size limit. Use a smaller model, or start 'p2pfl relay' with a "
    "higher --max-mb.",
}

CALL: Mapping[str, str] = {
    "unknown request": "The remote peer does not handle this type of request. It runs a different version, or it is "
    "only a client.",
    "too many calls": "The remote peer received more concurrent requests than it allows. Send fewer requests at a "
    "time.",
    "revealing": "The owners refuse a statistics query together, because a comparison with earlier answers could "
    "reveal a few rows, or cannot be completed.",
    "others lost": "Another data owner did not join or was disconnected, and the secure sum cannot be computed "
    "without that owner. Repeat the request.",
    "answer too long": "The response exceeds the size limit. Request less data, or update p2pfl on the machine with "
    "the older version.",
}

GRAPH: Mapping[str, str] = {
    "malformed graph": "The proposed model is not a valid computation graph. The sender runs an incompatible version "
    "or is malicious.",
    "graph too large": "The proposed model has more operations than a data owner accepts, which may indicate an "
    "attack. Propose a smaller model.",
    "operation not allowed": "The proposed model uses an operation that is unknown or could leak data.",
    "wrong arguments": "An operation in the proposed model has invalid arguments, which indicates a maliciously "
    "crafted model.",
    "unknown value": "An operation in the proposed model uses a value that no earlier operation produces, which "
    "indicates a maliciously crafted model.",
    "duplicate name": "Two tensors in the proposed model have the same name, which indicates a maliciously crafted "
    "model.",
    "unused tensor": "The proposed model contains tensors that it never uses. They are rejected because they could "
    "conceal data.",
    "unused operation": "The proposed model computes values that it never uses. They are rejected because they only "
    "waste computing time.",
    "shapes do not fit": "The proposed model does not fit the shape of the owner's samples. It was built for "
    "different data.",
    "too many operations": "The proposed model splits tensors into more pieces than a data owner allows.",
    "too many parameters": "The proposed model has more parameters than the data owner allows. Propose a smaller "
    "model.",
    "too much memory": "A training step of the proposed model needs more memory than the data owner allows. Use a "
    "smaller model or batch size.",
    "too much work": "A training step of the proposed model needs more computation than the data owner allows. Use a "
    "smaller model or batch size.",
    "mixes samples": "The proposed model combines samples within a batch, so the privacy of individual samples "
    "cannot be protected.",
}

TRAINING: Mapping[str, str] = {
    "not asked": "The proposal does not list this data owner as a participant. Submit a new proposal that includes "
    "the owner.",
    "no model": "No trained model is available. Training has not finished, or the owner's policy does not allow the "
    "model to be released.",
    "no question": "The data owner has no open question about the proposal, or has since asked a different question.",
    "not allowed": "The data owner's policy or privacy budget does not allow this release.",
    "data changed": "The dataset has changed since it was published. Its owner must update the publication.",
    "not approved": "The data owner has not decided on the plan of the study yet.",
    "not ready": "The data owner's machine is missing a required file, library or dataset. The details are shown on "
    "that machine.",
    "broke down": "The task failed on the data owner's machine, for example because it ran out of memory. The output "
    "of 'p2pfl serve' on that machine shows the cause.",
}

STORE: Mapping[str, str] = {
    "operation not on the list": "A worker with simulated data was asked to run an unsupported operation. The client "
    "runs an incompatible version.",
    "malformed form": "A worker received an invalid operation template. The client runs an incompatible version or "
    "is malicious.",
    "malformed tensor": "The size of a tensor's data does not match its shape. The sender runs an incompatible "
    "version or is malicious.",
    "unknown form": "A worker was asked to run an operation template that was never registered. The client runs an "
    "incompatible version or is malicious.",
    "unknown tensor": "A worker was asked for a tensor that it never held or has already freed, which indicates a "
    "malicious client.",
    "wrong call": "An operation was called with the wrong number of input or output tensors, which indicates a "
    "malicious client.",
    "id used twice": "Two tensors on a worker were assigned the same ID, which indicates a malicious client.",
    "too many forms": "A client registered more operation templates than a worker can store, which indicates a "
    "malicious client.",
    "too many tensors": "A worker was asked to store more tensors than its limit allows, which may indicate a "
    "malicious client. Free the tensors that are no longer needed.",
}

EXPLANATIONS: Mapping[str, str] = {
    **CONNECTION,
    **HELLO,
    **MESSAGE,
    **SHARE,
    **ANNOUNCEMENT,
    **RELAY,
    **CALL,
    **GRAPH,
    **TRAINING,
    **STORE,
}


def explain_reason(reason: str) -> str:
    """Return the explanation of a rejection reason code, or the code itself if it is unknown to this release."""
    return EXPLANATIONS.get(reason, reason)
