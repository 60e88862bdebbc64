"""Optional features that attach to a peer through `protocol.peer.extension`, each in its own folder."""
