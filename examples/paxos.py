"""Parameter servers agree by Paxos on who holds each shard (Lamport 1998; Chilimbi et al. 2014, Project Adam).

    python examples/paxos.py

Shows a protocol as a state machine without I/O, and a loop that runs it on a `Transport`. After a failure, servers may
suspect different peers, and propose different assignments. All learn the same one, provided that a majority is alive.
A failed server is a silent thread here, since the socket transports end a whole group when a rank dies. A server that
came back would have to keep its state on disk.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from sparkdl.comm import Transport, in_process_group

Assignment = tuple[int, ...]  # the rank of each shard's server
PREPARE, PROMISE, ACCEPT, ACCEPTED = range(4)
SHARDS = 8
NOTHING = (-1,) * SHARDS


class Message(NamedTuple):
    """A broadcast. A promise carries the sender's last accepted value, and in `since` the ballot of that value."""

    kind: int
    sender: int
    ballot: int
    since: int = -1
    value: Assignment = NOTHING


@dataclass(frozen=True)
class Server:
    """One server's state as a proposer, an acceptor and a learner. It owns the ballots equal to `rank` mod `size`."""

    rank: int
    size: int
    wish: Assignment
    ballot: int = -1  # that awaits promises
    promised: int = -1
    accepted: tuple[int, Assignment] = (-1, NOTHING)
    votes: frozenset[Message] = frozenset()
    decision: Assignment | None = None

    def propose(self) -> tuple[Server, Message]:
        """Start a ballot above all that this server has seen."""
        ballot = (max(self.promised, self.ballot) // self.size + 1) * self.size + self.rank
        return replace(self, ballot=ballot), Message(PREPARE, self.rank, ballot)

    def receive(self, message: Message) -> tuple[Server, Message | None]:
        """Return the next state, and the reply if there is one."""
        kind, _, ballot, _, value = message
        if kind == PREPARE and ballot > self.promised:
            return replace(self, promised=ballot), Message(PROMISE, self.rank, ballot, *self.accepted)
        if kind == ACCEPT and ballot >= self.promised:
            state = replace(self, promised=ballot, accepted=(ballot, value))
            return state, Message(ACCEPTED, self.rank, ballot, value=value)
        if kind != ACCEPTED and (kind, ballot) != (PROMISE, self.ballot):
            return self, None
        state = replace(self, votes=self.votes | {message})
        voters = [vote for vote in state.votes if (vote.kind, vote.ballot) == (kind, ballot)]
        if len(voters) <= self.size // 2:
            return state, None
        if kind == ACCEPTED:
            return replace(state, decision=value), None
        # Any two majorities overlap, so if a value has been chosen, it is the newest that these promises report.
        since, newest = max((vote.since, vote.value) for vote in voters)
        state = replace(state, ballot=-1, promised=max(self.promised, ballot))
        return state, Message(ACCEPT, self.rank, ballot, value=self.wish if since < 0 else newest)


def agree(comm: Transport, alive: Sequence[int], patience_s: float = 1.0, attempts: int = 5) -> Assignment:
    """Propose to spread the shards over the ranks that this one believes `alive`. Return the agreed assignment."""
    server = Server(comm.rank, comm.size, tuple(alive[shard % len(alive)] for shard in range(SHARDS)))
    peers = [peer for peer in range(comm.size) if peer != comm.rank]
    for _ in range(attempts):
        message: Message | None
        server, message = server.propose()
        while True:
            while message is not None:
                for peer in peers:  # without waiting, since the peer may be dead
                    comm.isend(peer, 0, np.array([*message[:4], *message.value], np.int64))
                server, message = server.receive(message)
            if server.decision is not None:
                return server.decision
            # Unequal timeouts keep two proposers from outbidding each other forever.
            if (sender := comm.wait_any(peers, patience_s * (1 + comm.rank))) is None:
                break
            numbers = np.empty(4 + SHARDS, np.int64)
            comm.recv(sender, 0, numbers)
            kind, rank, ballot, since, *value = numbers.tolist()
            server, message = server.receive(Message(kind, rank, ballot, since, tuple(value)))
    raise TimeoutError(f"rank {comm.rank}: no majority of the {comm.size} servers agreed in {attempts} ballots.")


def main() -> None:
    """Servers 3 and 4 of five are silent, and the others disagree on who else is gone."""
    beliefs = [[0, 1], [0, 1, 2], [1, 2]]
    with ThreadPoolExecutor(len(beliefs)) as pool:
        for rank, assignment in enumerate(pool.map(agree, in_process_group(5), beliefs)):
            print(f"server {rank} learned {assignment}")


if __name__ == "__main__":
    main()
