#!/usr/bin/env python3
"""Enrols and retires machines by running `countersign ... -o json`.

It follows the same steps as the Go service in this directory. docs/admin/automate.md explains how to run it.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import time

LABEL = "enrolled-as"  # marks a machine's tokens with its name, and so its agent
SELECTOR = f"agent:label:{LABEL}:"
MAX_TOKENS = 3
FAILED, NOT_FOUND, UNAVAILABLE = 1, 3, 5  # exit codes of countersign


class Failure(Exception):
    def __init__(self, message, code=None):
        super().__init__(message)
        self.code = code


def countersign(*args, tries=10):
    """Runs a command and returns its document. It repeats a command whose outcome is unknown."""
    for left in reversed(range(tries)):
        done = subprocess.run(["countersign", *args, "-o", "json"], stdin=subprocess.DEVNULL, capture_output=True,
                              text=True)
        if done.returncode == 0:
            sys.stderr.write(done.stderr)  # warnings
            return json.loads(done.stdout or "{}")
        if done.returncode != UNAVAILABLE or not left:
            raise Failure(done.stderr.strip(), done.returncode)
        time.sleep(1)


def unless_gone(*args):
    """Runs a command about one record, and returns None if that does not exist."""
    try:
        return countersign(*args)
    except Failure as failure:
        if failure.code != NOT_FOUND:
            raise
        return None


def entries_for(trust_domain, machine):
    """Returns the identities that a machine gets. Retiring deletes them, so each must select only this machine."""
    base = f"spiffe://{trust_domain}/machines/{machine}"
    entries = [
        {"spiffe_id": base + "/system", "selectors": [SELECTOR + machine, "unix:uid:0"]},
        {"spiffe_id": base + "/web", "selectors": [SELECTOR + machine, "unix:user:www-data"]},
    ]
    for entry in entries:
        entry["selectors"].sort()  # as members do, or find_entry would miss the entry
    return entries


def find_entry(like):
    for entry in countersign("entry", "list", "--id", like["spiffe_id"]).get("entries", []):
        if entry["spiffe_id"] == like["spiffe_id"] and entry["selectors"] == like["selectors"]:
            return entry
    return None


def create_entry(want):
    """Counts an identical entry as a success. No exit code means "already exists", so it looks for the entry."""
    try:
        countersign("entry", "create", "--id", want["spiffe_id"], *(f"--selector={s}" for s in want["selectors"]))
    except Failure as failure:
        found = find_entry(want) if failure.code == FAILED else None
        if not found:
            raise
        settings = {key: value for key, value in found.items()
                    if value and key not in ("id", "revision", "created_at", "warnings")}
        if settings != want:
            raise Failure(f"entry {found['id']} for {want['spiffe_id']} already exists with other settings. "
                          "Update or delete it") from None


def agents_of(machine):
    agents = countersign("agent", "list").get("agents", [])
    return [agent for agent in agents if SELECTOR + machine in agent["selectors"]]


def unused_tokens(machine):
    return [token["id"] for token in countersign("token", "list").get("tokens", [])
            if token.get("labels", {}).get(LABEL) == machine and token["state"] == "unused"]


def revoke_tokens(machine):
    for token in unused_tokens(machine):
        try:
            countersign("token", "revoke", token)
        except Failure:
            if token in unused_tokens(machine):  # otherwise an agent has just used it
                raise


def settle(machine):
    """Revokes the machine's unused tokens, and then returns its agent's ID, or None. No agent can join after that."""
    revoke_tokens(machine)
    agents = agents_of(machine)
    active = [agent for agent in agents if not agent.get("banned")]
    if len(active) > 1:
        raise Failure(f"{machine} has {len(active)} agents. Retire those that it no longer runs")
    if agents and not active:  # a new token would readmit the machine
        raise Failure(f"the agent {agents[0]['id']} of {machine} is banned. "
                      "Give the machine that replaces it another name")
    return active[0]["id"] if active else None


def offer_token(machine, deliver, wait):
    """Creates a token, delivers it, and waits until it is used. After a timeout, settle finds out what happened."""
    try:
        # A repetition would leave a token behind.
        token = countersign("token", "create", "--agent", "--name", machine, "--label", f"{LABEL}={machine}", tries=1)
    except Failure as failure:
        if failure.code != UNAVAILABLE:
            raise
        print(f"got no join token for {machine}: {failure}", file=sys.stderr)
        return

    deadline = time.monotonic() + wait
    try:
        subprocess.run([deliver, machine], input=token["token"] + "\n", text=True, stdout=sys.stderr, timeout=wait,
                       check=True)
    except (subprocess.SubprocessError, OSError) as error:
        print(f"delivering the join token to {machine}: {error}", file=sys.stderr)
        return

    while token["id"] in unused_tokens(machine):
        if time.monotonic() > deadline:
            print(f"{machine} has not used its join token within {wait} seconds", file=sys.stderr)
            return
        time.sleep(1)


def enrol(trust_domain, machine, deliver, wait):
    if not re.fullmatch(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?", machine):
        raise Failure(f"{machine!r} is not a host name in lower case, such as web-1")

    agent = settle(machine)
    for entry in entries_for(trust_domain, machine):
        create_entry(entry)

    for _ in range(MAX_TOKENS):
        if not agent:
            offer_token(machine, deliver, wait)
            agent = settle(machine)
    if not agent:
        raise Failure(f"{machine} has used none of {MAX_TOKENS} join tokens, which are now revoked")
    return agent


def retire(trust_domain, agent_id):
    """Deletes the machine's entries, unless another agent has taken this one's place, and then evicts the agent."""
    if not agent_id.startswith(f"spiffe://{trust_domain}/countersign/agent/"):
        raise Failure(f"{agent_id!r} is not the SPIFFE ID of an agent of {trust_domain}")
    agent = unless_gone("agent", "show", agent_id)
    if not agent:  # a success would hide a mistyped ID, whose machine keeps its access
        raise Failure(f"agent not found: {agent_id}. Either the ID is wrong, "
                      "or the agent is already retired or evicted")
    machine = next((s[len(SELECTOR):] for s in agent["selectors"] if s.startswith(SELECTOR)), None)
    if not machine:
        raise Failure(f"the agent {agent_id} was not enrolled by this program")

    revoke_tokens(machine)
    if not any(other["id"] != agent_id and not other.get("banned") for other in agents_of(machine)):
        for entry in filter(None, map(find_entry, entries_for(trust_domain, machine))):
            unless_gone("entry", "delete", entry["id"])
    if not agent.get("banned"):  # evicting it would lift the ban
        unless_gone("agent", "evict", agent_id)


def main():
    parser = argparse.ArgumentParser(description="Enrol or retire a machine.")
    commands = parser.add_subparsers(dest="command", required=True)
    enrolling = commands.add_parser("enrol")
    enrolling.add_argument("machine")
    enrolling.add_argument("--deliver", required=True, help="a program that gets the machine's name as its argument, "
                           "reads a join token from standard input, and starts the machine's agent")
    enrolling.add_argument("--wait", type=int, default=120, help="how many seconds the machine has to use a token")
    commands.add_parser("retire").add_argument("agent_id")
    args = parser.parse_args()
    if not os.environ.get("COUNTERSIGN_MEMBER"):  # the command would otherwise use a login or a local member
        parser.error("set COUNTERSIGN_MEMBER to the members' addresses")

    try:
        trust_domain = countersign("bundle", "show")["bundle"]["trust_domain"]
        if args.command == "enrol":
            print(json.dumps({"agent": enrol(trust_domain, args.machine, args.deliver, args.wait)}))
        else:
            retire(trust_domain, args.agent_id)
            print(json.dumps({"retired": args.agent_id}))
    except Failure as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main()
