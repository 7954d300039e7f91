"""Sends hostile and malformed input to a broker of its own. --count is the number of connections in a flood.

A check passes if the outcome is the expected one, the broker still serves other clients, and no sockets leak. Checks
named "control" are legitimate requests, so that a broker that rejects everything fails.
"""

import base64
import contextlib
import gc
import hmac
import json
import os
import re
import socket
import ssl
import struct
import subprocess
import threading
import time
from pathlib import Path

import pytest
import tools
import wire
from brokers import eventually
from cryptography.hazmat.primitives import serialization
from interop.lab import BACKENDS
from schema import Repeat
from security import lab
from security.lab import PASSWORDS, Certificate, b64, frame

CLOSED, REJECTED, SERVED = "closed", "58, closed", "0, served"
TLS12 = ssl.TLSVersion.TLSv1_2
ATTACKS = []
SECRETS = [*PASSWORDS.values(), lab.METRICS_TOKEN, lab.KEY_PASSWORD, lab.TOKEN_KEY, "Wrong-Secret-6"]


def attack(name, wanted, act=None):
    """Registers an attack. `act` receives the test broker and returns an outcome, which must fully match `wanted`."""
    return ATTACKS.append(pytest.param(wanted, act, id=name)) if act else lambda act: attack(name, wanted, act)


def exchange(name, wanted, act, listener="SASL_SSL"):
    """Registers an attack whose `act` returns an error code from a new connection. Then tests if the connection still
    works."""
    def run(it):
        client = it.connect(listener)
        code = act(client, it)
        return f"{code}, {'served' if client.is_served() else CLOSED}"
    attack(name, wanted, run)


def hello(it):
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        it.context().wrap_bio(incoming, outgoing, server_hostname="127.0.0.1").do_handshake()
    except ssl.SSLWantReadError:
        return outgoing.read()


def openssl(it, *flags, printed=b""):
    command = ["openssl", "s_client", "-connect", f"127.0.0.1:{it.ports['SASL_SSL']}", *flags]
    client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if printed:
        client.stdin.write(printed)
        client.stdin.flush()
        client.wait(20)
    output = client.communicate(timeout=20)[0].decode(errors="replace")
    return (re.findall(r"alert ([a-z ]+):|(no renegotiation)", output) or [("accepted",)])[0]


# --- TLS handshakes
for name, data in {
    "a plaintext Kafka request": lambda it: frame(struct.pack(">hhih", 18, 0, 1, -1)),
    "HTTP": lambda it: b"GET / HTTP/1.1\r\n\r\n",
    "an SSL 2 hello": lambda it: b"\x80\x2e\x01\x00\x02\x00\x15\x00\x00\x00\x10" + bytes(37),
    "an oversized record": lambda it: b"\x16\x03\x01\xff\xff" + bytes(1000),
    "a hello that announces 16 MiB": lambda it: b"\x16\x03\x01\x00\x04\x01\xff\xff\xff",
    "a stream of empty records": lambda it: b"\x16\x03\x01\x00\x00" * 1000,
    "data before the handshake": lambda it: b"\x17\x03\x03\x00\x20" + bytes(32),
    "change of cipher before the hello": lambda it: b"\x14\x03\x03\x00\x01\x01" * 100,
    "a heartbeat that asks for 64 KiB": lambda it: hello(it) + b"\x18\x03\x03\x00\x03\x01\xff\xff",
    "two hellos": lambda it: hello(it) * 2,
    "half a hello, then silence": lambda it: hello(it)[:100],
    "a hello, then silence": hello,
}.items():
    attack(f"handshake: {name}", CLOSED, lambda it, data=data: it.connect(bare=True).raw(data(it)).end())
attack("handshake: a hello on a port without TLS", CLOSED, lambda it: it.connect("SASL_PLAINTEXT").raw(hello(it)).end())
for name, flags in {
    "TLS 1.0": ["-tls1", "-cipher", "ALL:@SECLEVEL=0"],
    "TLS 1.1": ["-tls1_1", "-cipher", "ALL:@SECLEVEL=0"],
    "CBC ciphers only": ["-tls1_2", "-cipher", "ECDHE-ECDSA-AES128-SHA"],
    "no cipher": ["-tls1_2", "-cipher", "eNULL:aNULL:@SECLEVEL=0"],
}.items():
    attack(
        f"downgrade: {name}", "handshake failure|protocol version", lambda it, flags=flags: "".join(openssl(it, *flags))
    )
attack("downgrade: renegotiation", "no renegotiation", lambda it: "".join(openssl(it, "-tls1_2", printed=b"R\n")))


@attack("record: forged, in a session", "alert BAD_RECORD_MAC")
def _(it):
    client = it.user("alice")
    os.write(client.socket.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
    client.end()


@attack("record: control, 6 MB to a client that pauses reading", "the same")
def _(it):
    it.operator.create("long", 1)
    batch = wire.batch([wire.record(os.urandom(300_001))])
    for _ in range(20):
        it.operator.produce("long", [(0, batch)])
    client, fetch = it.user("admin"), wire.fetch("long", [(0, 0)], partition_max_bytes=16 << 20)
    plain = it.operator.request(*wire.FETCH, fetch)
    assert len(plain["Responses"][0]["Partitions"][0]["Records"]) == 20 * len(batch)
    client.send(*wire.FETCH, fetch)
    time.sleep(0.3)
    return "the same" if client.response(*wire.FETCH) == plain == client.request(*wire.FETCH, fetch) else "another"


# --- certificates
def certified(it, maximum=None, **how):
    certificate = Certificate(it.folder, "client", **{"issuer": it.ca, "subject": "admin", **how})
    client = it.connect("SSL", it.context(certificate, maximum))
    return client.request("DescribeLogDirs", 4, {"Topics": None})["ErrorCode"]


def chain_of(it, length):
    chain = [it.ca]
    for number in range(length):
        chain.append(Certificate(it.folder, f"between-{number}", chain[-1], ca=True))
    return {"issuer": chain[-1], "more": chain[:0:-1]}


def below_leaf(it):
    leaf = Certificate(it.folder, "leaf", it.ca)
    return {"issuer": leaf, "more": [leaf]}


for name, wanted, how in [
    ("control", "0", lambda it: {}),
    ("control, signed by an intermediate CA", "0", lambda it: chain_of(it, 1)),
    ("expired", "alert CERTIFICATE_EXPIRED", lambda it: {"days": (-9, -1)}),
    ("not valid yet", "alert CERTIFICATE_EXPIRED", lambda it: {"days": (1, 9)}),
    ("self-signed", "alert UNKNOWN_CA", lambda it: {"issuer": None}),
    (
        "from another CA with the same name",
        "alert DECRYPT_ERROR",
        lambda it: {"issuer": Certificate(it.folder, "twin", ca=True, subject="ca")},
    ),
    ("valid for servers only", "alert UNSUPPORTED_CERTIFICATE", lambda it: {"usage": "SERVER_AUTH"}),
    ("without its intermediate", "alert UNKNOWN_CA", lambda it: {**chain_of(it, 1), "more": ()}),
    ("signed by a client", "alert .*", below_leaf),
    ("a chain of 100", "alert .*|closed", lambda it: chain_of(it, 100)),
    ("valid, with 99 unrelated certificates", CLOSED, lambda it: {"more": chain_of(it, 99)["more"]}),
    ("a name with an embedded NUL", "31", lambda it: {"subject": "admin\0.evil"}),
    ("a name with a newline", CLOSED, lambda it: {"subject": "admin\nevil"}),
]:
    attack(f"certificate: {name}", wanted, lambda it, how=how: certified(it, **how(it)))
attack("certificate: none", "alert CERTIFICATE_REQUIRED", lambda it: it.connect("SSL").end())
attack(
    "certificate: expired, under TLS 1.2", "alert CERTIFICATE_EXPIRED", lambda it: certified(it, TLS12, days=(-9, -1))
)


@attack("certificate: expired, with a resumed session", "resumed, closed")
def _(it):
    context = it.context(Certificate(it.folder, "client", it.ca, days=(-1, 2 / 86400)))
    first = it.connect("SSL", context)
    assert first.is_served()
    time.sleep(3.5)
    second = it.connect("SSL", context, session=first.socket.session)
    return f"{'resumed' if second.socket.session_reused else 'new'}, {'served' if second.is_served() else CLOSED}"


@attack("certificate: session resumed from a listener without client authentication", "alert CERTIFICATE_REQUIRED")
def _(it):
    context = it.context()
    first = it.connect("SASL_SSL", context)
    first.handshake("PLAIN")
    it.connect("SSL", context, session=first.socket.session).end()


# --- SASL message order
exchange("order: control", SERVED, lambda c, it: c.plain("alice", PASSWORDS["alice"]))
exchange(
    "order: a token without a handshake", CLOSED, lambda c, it: c.token(b"\0alice\0" + PASSWORDS["alice"].encode())
)
exchange("order: a change before a handshake", CLOSED, lambda c, it: c.try_create("never", 1))
exchange(
    "order: a change after a handshake", "34, closed", lambda c, it: c.handshake("PLAIN") or c.try_create("never", 1)
)
exchange(
    "order: a change during SCRAM", "34, closed", lambda c, it: c.scram_last("admin", "x") and c.try_create("never", 1)
)
exchange("order: two handshakes", "34, closed", lambda c, it: c.handshake("PLAIN") or c.handshake("PLAIN"))
exchange("order: a lowercase mechanism name", "33, closed", lambda c, it: c.handshake("plain"))
exchange(
    "order: a token after success",
    "34, served",
    lambda c, it: c.plain("alice", PASSWORDS["alice"]) or c.token(b"\0admin\0x"),
)
exchange(
    "order: reauthentication as another user",
    REJECTED,
    lambda c, it: c.plain("alice", PASSWORDS["alice"]) or c.plain("admin", PASSWORDS["admin"]),
)
exchange(
    "order: reauthentication with a wrong password",
    REJECTED,
    lambda c, it: c.plain("alice", PASSWORDS["alice"]) or c.plain("alice", "x"),
)
exchange("order: a token of 400 kB", CLOSED, lambda c, it: c.begin("PLAIN", bytes(400_000)))
exchange("order: a frame of 100 MiB", CLOSED, lambda c, it: c.raw(struct.pack(">i", 100 << 20)).end())
exchange(
    "order: a request instead of a bare token",
    CLOSED,
    lambda c, it: c.handshake("PLAIN", 0) or c.try_create("never", 1),
)
exchange("order: silence", CLOSED, lambda c, it: c.end())


@attack("order: a change and a correct password pipelined after a wrong password", "3")
def _(it):
    client = it.connect()
    tokens = [{"AuthBytes": f"\0admin\0{password}".encode()} for password in ("Wrong-Secret-6", PASSWORDS["admin"])]
    create = {"Topics": [{"Name": "never", "NumPartitions": 1, "ReplicationFactor": 1}], "timeoutMs": 1000}
    requests = [
        ("SaslHandshake", 1, {"Mechanism": "PLAIN"}),
        *(("SaslAuthenticate", 2, token) for token in tokens),
        ("CreateTopics", 7, create),
    ]
    outcome_of(lambda _: client.raw(b"".join(client.frame(*request) for request in requests)).end(), it)
    return it.operator.request("Metadata", 9, {"Topics": [{"Name": "never"}], "AllowAutoTopicCreation": False})[
        "Topics"
    ][0]["ErrorCode"]


# --- passwords
for name, token in {
    "empty": b"",
    "only NULs": b"\0\0",
    "four fields": b"\0alice\0" + PASSWORDS["alice"].encode() + b"\0",
    "as another user": b"admin\0alice\0" + PASSWORDS["alice"].encode(),
    "a password prefix": b"\0alice\0Alice",
    "the password as the name": b"\0Wrong-Secret-6\0alice",
    "invalid UTF-8": b"\0\xff\xfe\0\xff",
    "60 000 zeros": bytes(60_000),
}.items():
    exchange(f"plain: {name}", REJECTED, lambda c, it, token=token: c.begin("PLAIN", token))
exchange("scram: control", SERVED, lambda c, it: c.scram("alice", PASSWORDS["alice"]))
for name, first in {
    "empty": b"",
    "channel binding": b"p=tls-unique,,n=alice,r=x",
    "client claims channel binding support": b"y,,n=alice,r=x",
    "no nonce": b"n,,n=alice,r=",
    "a wrong escape": b"n,,n=al=69ce,r=x",
    "as another user": b"n,a=admin,n=alice,r=x",
    "a nonce of 60 kB": b"n,,n=alice,r=" + b"x" * 60_000,
}.items():
    exchange(f"scram: {name}", REJECTED, lambda c, it, first=first: c.begin("SCRAM-SHA-256", first))
for name, change in {
    "no proof": lambda last: last.split(b",p=")[0] + b",p=",
    "an overlong proof": lambda last: last[:-1] + b"AAAAA",
    "another header": lambda last: last.replace(b"c=biws", b"c=eSws"),
    "the first message again": lambda last: b"n,,n=alice,r=nonce",
}.items():
    exchange(
        f"scram: {name}",
        REJECTED,
        lambda c, it, change=change: c.token(change(c.scram_last("alice", PASSWORDS["alice"]))),
    )
exchange("scram: the proof of another exchange", REJECTED,
         lambda c, it: c.scram_last("alice", "x") and c.token(it.connect().scram_last("alice", PASSWORDS["alice"])))


@attack("scram: user enumeration", "alike")
def _(it):
    def seen(name):
        client = it.connect()
        last, challenge = client.scram_last(name, "x"), client.last["AuthBytes"]
        return challenge.split(b",")[1], (
            len(challenge),
            challenge.split(b",")[2],
            client.token(last),
            client.last["ErrorMessage"],
        )
    known, unknown, again = seen("alice"), seen("absent"), seen("absent")
    return "alike" if known[1] == unknown[1] and unknown == again else f"{known} {unknown} {again}"


# --- OAuth tokens (RFC 8725)
def mac(key):
    return lambda data: hmac.digest(key, data, "sha256")


def public_pem(issuer):
    return issuer.keys["rsa"].public_key().public_bytes(lab.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def with_claims(token, other):
    return ".".join([token.split(".")[0], other.split(".")[1], token.split(".")[2]])


for name, make in {
    "control, RS256": lambda i: i.token(),
    "control, ES256": lambda i: i.token("ec"),
    "control, EdDSA": lambda i: i.token("ed"),
    "control, within the skew": lambda i: i.token(iat=1, exp=int(time.time()) - 5),
    "alg none": lambda i: i.token(alg="none", sign=lambda data: b""),
    "alg nOnE": lambda i: i.token(alg="nOnE", sign=lambda data: b""),
    "HMAC with the public key": lambda i: i.token(alg="HS256", sign=mac(public_pem(i))),
    "HMAC with a secret in the JWKS": lambda i: i.token("shared", "HS256", sign=mac(b"k" * 32)),
    "wrong algorithm for the key": lambda i: i.token(alg="RS512"),
    "a key of 1024 bits": lambda i: i.token("weak"),
    "wrong key type": lambda i: i.token(header={"kid": "ec"}),
    "a signature of zeros": lambda i: i.token("ec", sign=lambda data: bytes(64)),
    "its own key in the header": lambda i: i.token("own", header={"jwk": i.jwk("own"), "kid": None}),
    "its own keys by jku": lambda i: i.token("own", header={"jku": "http://127.0.0.1:1/"}),
    "a path as kid": lambda i: i.token(alg="HS256", header={"kid": "../../dev/null"}, sign=mac(b"")),
    "other claims": lambda i: with_claims(i.token(), i.token(sub="admin")),
    "a critical extension": lambda i: i.token(header={"crit": ["b64"]}),
    "five parts, as if encrypted": lambda i: i.token() + ".AA.AA",
    "a header 40 000 deep": lambda i: b64(b"[" * 40_000) + ".e30.AA",
    "expired": lambda i: i.token(iat=1, exp=int(time.time()) - 60),
    "no expiry": lambda i: i.token(exp=None),
    "expiry as a string": lambda i: i.token(exp="99999999999"),
    "not valid yet": lambda i: i.token(nbf=int(time.time()) + 60),
    "another issuer": lambda i: i.token(iss="issuer.evil"),
    "issuers in a list": lambda i: i.token(iss=["issuer"]),
    "another audience": lambda i: i.token(aud=["corelog2"]),
    "no audience": lambda i: i.token(aud=None),
    "a subject that is admin once trimmed": lambda i: i.token(sub="admin\u00a0"),
    "a subject that is not a string": lambda i: i.token(sub=["admin"]),
}.items():
    def bearer(client, it, make=make):
        SECRETS.append(make(it.issuer))
        return client.bearer(SECRETS[-1])
    exchange(f"jwt: {name}", SERVED if name.startswith("control") else REJECTED, bearer)
exchange(
    "jwt: a request instead of the final SASL message",
    "0, closed",
    lambda c, it: c.begin("OAUTHBEARER", b"n,,\1auth=Bearer a.b.c\1\1"),
)
exchange(
    "jwt: a request after expiry",
    "0, closed",
    lambda c, it: c.bearer(it.issuer.token(exp=time.time() + 1)) or time.sleep(1.2) or 0,
)


# --- delegation tokens and authorization
def delegated(it, **fields):
    token = it.user("alice").request("CreateDelegationToken", 3, {"Renewers": [], "MaxLifetimeMs": 60_000, **fields})
    SECRETS.append(base64.b64encode(token["Hmac"] or b"there is none").decode())
    return token, (token["TokenId"], SECRETS[-1], ",tokenauth=true")


def after_expiry(client, it):
    _, login = delegated(it, MaxLifetimeMs=100)
    time.sleep(0.2)
    return client.scram(*login)


exchange("delegation: control", SERVED, lambda c, it: c.scram(*delegated(it)[1]))
exchange("delegation: expired token", REJECTED, after_expiry)
exchange(
    "delegation: another token's HMAC", REJECTED, lambda c, it: c.scram(delegated(it)[1][0], *delegated(it)[1][1:])
)
exchange(
    "delegation: a user password used as a token",
    REJECTED,
    lambda c, it: c.scram("admin", PASSWORDS["admin"], ",tokenauth=true"),
)
exchange(
    "delegation: creating a token while authenticated by a token",
    "64, served",
    lambda c, it: c.scram(*delegated(it)[1]) or c.request("CreateDelegationToken", 3, {"Renewers": []})["ErrorCode"],
)
attack(
    "delegation: a token for a super user",
    "65",
    lambda it: delegated(it, OwnerPrincipalType="User", OwnerPrincipalName="admin")[0]["ErrorCode"],
)
attack(
    "delegation: a 3 MB token",
    "42",
    lambda it: delegated(it, Renewers=[{"PrincipalType": "User", "PrincipalName": "x" * 32_000}] * 100)[0]["ErrorCode"],
)


@attack("delegation: exhausting the token limit", "44, and 0 for another")
def _(it):
    alice, wanted = (
        it.user("alice"),
        {"Renewers": [{"PrincipalType": "User", "PrincipalName": "x" * 4000}], "MaxLifetimeMs": 60_000},
    )
    while not (code := alice.request("CreateDelegationToken", 3, wanted)["ErrorCode"]):
        pass
    return f"{code}, and {it.user('admin').request('CreateDelegationToken', 3, wanted)['ErrorCode']} for another"


def acl(topic, operation=2):
    return {
        "ResourceType": 2,
        "ResourceName": topic,
        "ResourcePatternType": 3,
        "Principal": "User:alice",
        "Host": "*",
        "Operation": operation,
        "PermissionType": 3,
    }


attack(
    "acl: granting oneself permissions",
    "31",
    lambda it: it.user("alice").request("CreateAcls", 3, {"Creations": [acl("*")]})["Results"][0]["ErrorCode"],
)


@attack("acl: deleting by a topic id unknown to this node", "100, and the controller is not asked")
def _(it):
    before = it.text("audit").count("DeleteTopics")
    code = it.user("alice").request(
        "DeleteTopics", 6, {"Topics": [{"Name": None, "TopicId": b"u" * 16}], "TimeoutMs": 1000}
    )["Responses"][0]["ErrorCode"]
    is_asked = eventually(lambda: it.text("audit").count("DeleteTopics") > before, 0.5)
    return f"{code}, and the controller is {'asked' if is_asked else 'not asked'}"


@attack("acl: discovering the id of a hidden topic", "29, no id")
def _(it):
    it.operator.create("unseen", 1)
    it.operator.request("CreateAcls", 3, {"Creations": [{**acl("own", 3), "ResourceType": 3}]})
    asked = {"GroupId": "own", "Topics": [{"TopicName": "unseen", "Partitions": [{}]}]}
    topic = it.user("alice").request("AlterShareGroupOffsets", 0, asked)["Responses"][0]
    return f"{topic['Partitions'][0]['ErrorCode']}, {'an' if any(topic['TopicId']) else 'no'} id"


def unread(it, connections, times, name, version, body):
    """Returns whether other clients are served well before the 30 s timeout closes the connections that do not read."""
    def send(client, frames):
        outcome_of(lambda _: [client.raw(frames) for _ in range(times)], it)
    hogs = [it.connect("SASL_PLAINTEXT") for _ in range(connections)]
    for hog in hogs:
        assert hog.plain("alice", PASSWORDS["alice"]) == 0
    senders = [threading.Thread(target=send, args=(hog, hog.frame(name, version, body))) for hog in hogs]
    [sender.start() for sender in senders]
    time.sleep(4)
    served = outcome_of(lambda _: all(it.user("admin").is_served() for _ in range(4)), it)
    for hog, sender in zip(hogs, senders, strict=True):
        with contextlib.suppress(OSError):
            hog.socket.shutdown(socket.SHUT_RDWR)
        sender.join()
    return served


attack(
    "unauthorized: unread Produce denials",
    "True",
    lambda it: unread(
        it,
        10,
        200,
        "Produce",
        9,
        {"Acks": 1, "TopicData": [{"Name": "t", "PartitionData": [{"Index": n} for n in range(10_000)]}]},
    ),
)
attack(
    "unauthorized: a regex that takes 16 s",
    "128",
    lambda it: it.user("alice").request(
        "ListTransactions", 2, {"TransactionalIdPattern": "(?i)" + "[ -\U0010ffff]" * 3000}
    )["ErrorCode"],
)
attack(
    "unauthorized: a fetch session with 32 kB names",
    "0",
    lambda it: it.user("alice").request(
        "Fetch", 11, {"SessionEpoch": 0, "Topics": [{"Topic": "x" * 32_000, "Partitions": [{}]}]}
    )["SessionId"],
)
attack(
    "unauthorized: a request with a million entries",
    CLOSED,
    lambda it: len(
        it.user("alice").request("Fetch", 4, {"Topics": [{"Topic": "t", "Partitions": Repeat({}, 1_000_000)}]})
    ),
)


@attack("unauthorized: another user's fetch session", r"\{70\}, and it continues")
def _(it):
    it.operator.create("payroll", 1)
    # New connections are spread over the cores, and each core has its own sessions.
    owner, others = it.user("admin"), [it.user("alice") for _ in range(2 * os.cpu_count())]
    session = owner.request("Fetch", 11, {"SessionEpoch": 0, "Topics": [{"Topic": "payroll", "Partitions": [{}]}]})[
        "SessionId"
    ]
    codes = [
        {alice.request("Fetch", 11, {"SessionId": session, "SessionEpoch": epoch})["ErrorCode"] for alice in others}
        for epoch in (9, 1, -1)
    ]
    error = owner.request("Fetch", 11, {"SessionId": session, "SessionEpoch": 1})["ErrorCode"]
    return f"{codes[0] | codes[1]}, and it {'ends' if error else 'continues'}"


@attack("unauthorized: unread responses after a Fetch, posing as a consumer", "a consumer is served")
def _(it):
    it.operator.create("consumed", 1)
    it.operator.produce("consumed", [(0, wire.batch([wire.record(bytes(100_000))]))])
    fetch, hogs = wire.fetch("consumed", [(0, 0)], wait_ms=18_000), [it.user("alice") for _ in range(8)]
    describe = hogs[0].frame(
        "DescribeConfigs",
        4,
        {"Resources": Repeat({"ResourceType": 2, "ResourceName": "x" * 200, "ConfigurationKeys": None}, 100_000)},
    )
    for hog in hogs:
        hog.request(*wire.FETCH, fetch)
    for hog in hogs:
        threading.Thread(target=outcome_of, args=(lambda _, hog=hog: hog.raw(describe), it), daemon=True).start()
    time.sleep(2)
    return "a consumer " + (
        "is served"
        if it.user("admin").request(*wire.FETCH, fetch)["Responses"][0]["Partitions"][0]["Records"]
        else "waits"
    )


@attack("acl: a waiting fetch outlives its token", "0 bytes")
def _(it):
    it.operator.create("outlived", 1)
    client = it.connect()
    assert client.bearer(it.issuer.token(sub="admin", exp=int(time.time()) + 2)) == 0
    client.send(*wire.FETCH, wire.fetch("outlived", [(0, 0)], wait_ms=15_000))
    time.sleep(client.last["SessionLifetimeMs"] / 1000 + 0.5)
    it.operator.produce("outlived", [(0, wire.batch([wire.record(b"too late")]))])
    return f"{len(client.response(*wire.FETCH)['Responses'][0]['Partitions'][0]['Records'] or b'')} bytes"


@attack("acl: permission revoked during a waiting fetch", "29")
def _(it):
    it.operator.create("waited", 1)
    it.operator.request("CreateAcls", 3, {"Creations": [acl("waited")]})
    alice = it.user("alice")
    alice.send(*wire.FETCH, wire.fetch("waited", [(0, 0)], wait_ms=15_000))
    time.sleep(0.3)
    it.operator.request(
        "DeleteAcls",
        3,
        {
            "Filters": [
                {
                    "ResourceTypeFilter": 1,
                    "ResourceNameFilter": None,
                    "PatternTypeFilter": 1,
                    "PrincipalFilter": None,
                    "HostFilter": None,
                    "Operation": 1,
                    "PermissionType": 1,
                }
            ]
        },
    )
    it.operator.produce("waited", [(0, wire.batch([wire.record(b"not for alice")]))])
    return alice.response(*wire.FETCH)["Responses"][0]["Partitions"][0]["ErrorCode"]


def reconfigure(it, name, value, node="1", more=()):
    configs = [{"Name": name, "ConfigOperation": 0, "Value": value} for name, value in [(name, value), *more]]
    resource = {"ResourceType": 4, "ResourceName": node, "Configs": configs}
    return it.operator.request("IncrementalAlterConfigs", 1, {"Resources": [resource]})["Responses"][0]["ErrorCode"]


@attack("stores: a key that takes a petabyte to decrypt", "42")
def _(it):
    # PBES2 of scrypt with N = 2^40, and AES-256-CBC.
    scrypt = "3021" "06092b06010401da47040b" "3014" "0404" "00000000" "0206010000000000" "020108" "020101"
    cipher = "301d" "060960864801650304012a" "0410" + "00" * 16
    key = base64.b64encode(
        bytes.fromhex("3063304f06092a864886f70d01050d3042" + scrypt + cipher + "0410" + "00" * 16)
    ).decode()
    key = f"-----BEGIN ENCRYPTED PRIVATE KEY-----\n{key}\n-----END ENCRYPTED PRIVATE KEY-----\n"
    chain = ("listener.name.ssl.ssl.keystore.certificate.chain", it.server.pem.decode())
    return reconfigure(it, "listener.name.ssl.ssl.keystore.key", key, more=[chain])


attack(
    "stores: an alternative spelling of the node id",
    "42",
    lambda it: reconfigure(it, "listener.name.ssl.ssl.keystore.location", "/", "01"),
)
attack(
    "stores: changing the cluster listener's truststore",
    "42",
    lambda it: reconfigure(it, "listener.name.cluster.ssl.truststore.location", "trusted.pem"),
)
attack(
    "stores: an unknown listener",
    "42",
    lambda it: reconfigure(it, "listener.name.sll.ssl.truststore.location", "trusted.pem"),
)
attack(
    "stores: disabling client authentication",
    "42",
    lambda it: reconfigure(it, "listener.name.ssl.ssl.client.auth", "none"),
)
attack(
    "stores: an endless file", "42", lambda it: reconfigure(it, "listener.name.ssl.ssl.keystore.location", "/dev/zero")
)


attack(
    "stores: a client certificate as the server certificate",
    "42",
    lambda it: reconfigure(
        it,
        "listener.name.ssl.ssl.keystore.location",
        Certificate(it.folder, "mere", it.ca, usage="CLIENT_AUTH", subject="server").path,
    ),
)


@attack("stores: a corrupt file, then a valid replacement", "old, new")
def _(it):
    def shown():
        return (
            "old"
            if it.connect().socket.getpeercert(True) == it.server.certificate.public_bytes(serialization.Encoding.DER)
            else "new"
        )
    Path(it.server.path).write_text("-----BEGIN CERTIFICATE-----\n")
    eventually(lambda: "keeps its old certificates" in it.text("log"), 30)
    before = shown()
    Certificate(it.folder, "server", it.ca)
    eventually(lambda: shown() == "new", 30)
    return f"{before}, {shown()}"


# --- metrics and cluster ports
def metrics(it, authorization, secure=True):
    client = it.connect("http", it.context() if secure else None)
    printed = client.raw(f"GET /metrics HTTP/1.1\r\n{authorization}\r\n".encode()).socket.recv(12)
    return printed[9:].decode() if printed.startswith(b"HTTP") else CLOSED


BEARER = f"Authorization: Bearer {lab.METRICS_TOKEN}\r\n"
attack("metrics: control", "200", lambda it: metrics(it, BEARER))
attack("metrics: without a token", "401", lambda it: metrics(it, ""))
attack("metrics: with a truncated token", "401", lambda it: metrics(it, BEARER[:-3] + "\r\n"))
attack("metrics: without TLS", CLOSED, lambda it: metrics(it, BEARER, secure=False))


@attack("metrics: a slow probe after 40 idle connections", "200")
def _(it):
    _silent, probe = [it.connect("http") for _ in range(40)], it.connect("http", it.context())
    time.sleep(0.05)
    return probe.raw(f"GET /live HTTP/1.1\r\n{BEARER}\r\n".encode()).socket.recv(12)[9:].decode()


attack("nodes: a frame without TLS", CLOSED, lambda it: it.connect("nodes").raw(b"CLNK\x01\x00" + bytes(52)).end())


@attack("nodes: with a client's certificate", "alert .*")
def _(it):
    context = it.context(Certificate(it.folder, "client", it.ca))
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    it.connect("nodes", context).end()


# --- audit log
@attack("audit: unauthenticated connections to the cluster and HTTP ports", "CLUSTER HTTP")
def _(it):
    metrics(it, "Authorization: Bearer Wrong-Secret-6\r\n")
    outcome_of(lambda _: it.connect("nodes").raw(b"GET / HTTP/1.1\r\n\r\n").end(), it)
    return " ".join(
        port for port in ("CLUSTER", "HTTP") if eventually(lambda: f'"listener":"{port}"' in it.text("audit"), 5)
    )


@attack("audit: a flood of denials, and log injection", "counted, a change is not lost")
def _(it):
    alice, before = it.user("alice"), it.text("audit").rfind("\n") + 1
    for number in range(5):
        alice.request(
            "Metadata", 9, {"Topics": [{"Name": f'x{number}{n}"}}\n{{"event":"forged"}}'} for n in range(500)]}
        )
    it.operator.create("in-the-flood", 1)
    # A separate thread writes audit events, some time after the response.
    eventually(lambda: all(word in it.text("audit")[before:] for word in ('"missing"', "in-the-flood")), 30)
    lines = [json.loads(line) for line in it.text("audit")[before:].split("\n")[:-1]]
    assert not any(line["event"] == "forged" for line in lines)
    is_counted = any(line["event"] == "missing" and line["of"] == "denied" for line in lines)
    return f"{'counted' if is_counted else 'not counted'}, a change is " + (
        "not lost" if any(line.get("changes") == ["in-the-flood"] for line in lines) else "lost"
    )


@attack("audit: a change after long events and file rotation", "True")
def _(it):
    (it.folder / "audit").rename(it.folder / "audit.1")
    (it.folder / "audit").touch()
    it.operator.request("CreateAcls", 3, {"Creations": [acl(f"{n}" + "p" * 500) for n in range(40)] + [acl("hidden")]})
    return eventually(lambda: "hidden" in it.text("audit"), 10)


@attack("audit: secrets in the audit log, broker log, configs or metadata log", "none")
def _(it):
    configs = it.operator.request(
        "DescribeConfigs", 4, {"Resources": [{"ResourceType": 4, "ResourceName": "1"}], "IncludeSynonyms": True}
    )
    text = (
        "".join(path.read_text() for path in it.folder.glob("audit*"))
        + it.text("log")
        + str(configs)
        + (it.folder / "data/@metadata/log-a").read_text("latin-1")
    )
    return ", ".join(secret[:20] for secret in SECRETS if secret in text) or "none"


def outcome_of(act, it):
    try:
        return str(act(it))
    except ssl.SSLError as error:
        return f"alert {error.reason.split('ALERT_')[1]}" if "ALERT_" in (error.reason or "") else CLOSED
    except (EOFError, ConnectionError):
        return CLOSED
    except (TimeoutError, subprocess.TimeoutExpired):
        return "no response"


@pytest.fixture(scope="module")
def it(request, corelog, tmp_path_factory):
    """The broker. Its environment is the parameter, if a check gives one."""
    tools.debian("openssl:openssl")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in getattr(request, "param", {}).items():
            patch.setenv(name, value)
        broker = lab.Lab(tmp_path_factory.mktemp("attacks"))
    yield broker
    broker.kill()


def check(it, wanted, act):
    max_sockets = it.sockets()
    it.forget_peak()
    outcome = outcome_of(act, it)
    # Closes the connections of `act`.
    gc.collect()
    print(f"{outcome} | {it.held()[0]} MiB, {it.held()[1]} descriptors")
    assert re.fullmatch(wanted, outcome)
    assert eventually(lambda: it.sockets() <= max_sockets, 30, 0.02), "the broker keeps a socket"
    assert it.operator.is_served()


@pytest.mark.parametrize(("wanted", "act"), ATTACKS)
@pytest.mark.parametrize("it", BACKENDS, indirect=True)
def test_attack(it, wanted, act):
    check(it, wanted, act)


# --- floods
def flood(it, connections, listener, data):
    """Floods a listener from the same address as the legitimate client."""
    sockets = []
    for _ in range(connections):
        sockets.append(socket.create_connection(("127.0.0.1", it.ports[listener]), 20))
        outcome_of(lambda _: sockets[-1].sendall(data), it)
    return survived_flood(it)


def survived_flood(it):
    is_served, maximum = it.user("alice").is_served(), int(it.peak_memory())
    return (
        f"others are {'served' if is_served else 'not served'}, "
        f"{maximum} MiB at most is {'within' if maximum << 20 <= lab.MEMORY else 'beyond'} --memory"
    )


def same_assignment(it):
    it.operator.find_coordinator("synced")
    protocol = {
        "SessionTimeoutMs": 30_000,
        "RebalanceTimeoutMs": 1000,
        "ProtocolType": "x",
        "Protocols": [{"Name": "p"}],
    }
    joined = it.operator.request("JoinGroup", 3, {"GroupId": "synced", **protocol})
    sync = {"GroupId": "synced", "GenerationId": joined["GenerationId"], "MemberId": joined["MemberId"]}
    assert (
        it.operator.request(
            "SyncGroup", 3, {**sync, "Assignments": [{"MemberId": joined["MemberId"], "Assignment": bytes(900_000)}]}
        )["ErrorCode"]
        == 0
    )
    hogs = [lab.Client(it.ports["PLAINTEXT"], receive_buffer=4096) for _ in range(2000)]
    for hog in hogs:
        outcome_of(lambda _: hog.raw(hog.frame("SyncGroup", 3, sync) * 6), it)
    time.sleep(5)
    return survived_flood(it)


def many_topics(it):
    topics = [{"Name": f"t{number}", "NumPartitions": 1, "ReplicationFactor": 1} for number in range(10_000)]
    clients = [it.connect("PLAINTEXT") for _ in range(20)]
    frame = clients[0].frame("CreateTopics", 7, {"Topics": topics, "timeoutMs": 30_000, "validateOnly": True})
    askers = [threading.Thread(target=lambda client=client: client.raw(frame).receive()) for client in clients]
    [asker.start() for asker in askers]
    [asker.join() for asker in askers]
    return survived_flood(it)


SURVIVES_FLOOD = r"others are served, \d+ MiB at most is within --memory"
LONG_HELLO = b"\x16\x03\x01\x00\x04\x01\x00\xff\xf0" + (b"\x16\x03\x01\x3a\x98" + bytes(15_000)) * 4
CONNECTION_FLOODS = {
    "silence": ("SASL_SSL", lambda it: b""),
    "hellos": ("SASL_SSL", hello),
    "an incomplete 64 KiB hello": ("SASL_SSL", lambda it: LONG_HELLO),
    "an incomplete 60 kB token": ("SASL_PLAINTEXT", lambda it: struct.pack(">i", 60_000) + bytes(30_000)),
}
REQUEST_FLOODS = {
    "unread responses with the same 900 kB assignment": same_assignment,
    "validating the creation of 10,000 topics": many_topics,
}


@pytest.mark.manual
@pytest.mark.parametrize("name", CONNECTION_FLOODS)
def test_flood_of_connections(it, count, name):
    """Run it after a change to the limits on connections that have not authenticated."""
    listener, data = CONNECTION_FLOODS[name]
    check(it, SURVIVES_FLOOD, lambda it: flood(it, count or 10_000, listener, data(it)))


@pytest.mark.manual
@pytest.mark.parametrize("name", REQUEST_FLOODS)
def test_flood_of_requests(it, name):
    """Run it after a change to the memory accounting of requests and responses."""
    check(it, SURVIVES_FLOOD, REQUEST_FLOODS[name])
