"""Attacks on a running broker. Each line: the verdict, the attack, the answer, and the broker's memory and descriptors afterwards.

An attack holds if its answer is the wanted one, the broker still serves others, and it has no more sockets than before. Those named
"control" are what has to work, so that a refusal of everything does not pass.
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
import sys
import tempfile
import threading
import time
from pathlib import Path

from cryptography.hazmat.primitives import serialization

import lab
import wire
from lab import PASSWORDS, Certificate, b64, frame
from schema import Repeat

FLOOD = int(os.environ.get("FLOOD", 10_000))
CLOSED, REFUSED, SERVED = "closed", "58, closed", "0, served"
TLS12 = ssl.TLSVersion.TLSv1_2
ATTACKS, SECRETS = [], [*PASSWORDS.values(), lab.METRICS_TOKEN, lab.KEY_PASSWORD, lab.TOKEN_KEY, "Wrong-Secret-6"]


def attack(name, wanted, act=None):
    """`act` is given the lab, and gives its answer; `wanted` is a pattern of all of that."""
    return ATTACKS.append((name, wanted, act)) if act else lambda act: attack(name, wanted, act)


def exchange(name, wanted, act, listener="SASL_SSL"):
    """`act` is given a new connection and the lab, and gives a code; then the connection is asked for more."""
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


def openssl(it, *flags, said=b""):
    command = ["openssl", "s_client", "-connect", f"127.0.0.1:{it.ports['SASL_SSL']}", *flags]
    client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if said:
        client.stdin.write(said)
        client.stdin.flush()
        client.wait(20)
    output = client.communicate(timeout=20)[0].decode(errors="replace")
    return (re.findall(r"alert ([a-z ]+):|(no renegotiation)", output) or [("let in",)])[0]


# --- handshakes of TLS
for name, data in {
    "a request of Kafka": lambda it: frame(struct.pack(">hhih", 18, 0, 1, -1)),
    "HTTP": lambda it: b"GET / HTTP/1.1\r\n\r\n",
    "a hello of SSL 2": lambda it: b"\x80\x2e\x01\x00\x02\x00\x15\x00\x00\x00\x10" + bytes(37),
    "a record beyond the bound": lambda it: b"\x16\x03\x01\xff\xff" + bytes(1000),
    "a hello that announces 16 MiB": lambda it: b"\x16\x03\x01\x00\x04\x01\xff\xff\xff",
    "empty records without end": lambda it: b"\x16\x03\x01\x00\x00" * 1000,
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
    "CBC alone": ["-tls1_2", "-cipher", "ECDHE-ECDSA-AES128-SHA"],
    "no cipher": ["-tls1_2", "-cipher", "eNULL:aNULL:@SECLEVEL=0"],
}.items():
    attack(f"downgrade: {name}", "handshake failure|protocol version", lambda it, flags=flags: "".join(openssl(it, *flags)))
attack("downgrade: renegotiation", "no renegotiation", lambda it: "".join(openssl(it, "-tls1_2", said=b"R\n")))


@attack("record: forged, in a session", "alert BAD_RECORD_MAC")
def _(it):
    client = it.user("alice")
    os.write(client.socket.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
    client.end()


@attack("record: control, 6 MB to a reader that stops and goes on", "the same")
def _(it):
    it.operator.create("long", 1)
    batch = wire.batch([wire.record(os.urandom(300_001))])
    for _ in range(20):
        it.operator.produce("long", [(0, batch)])
    client, fetch = it.user("admin"), wire.fetch("long", [(0, 0)], partition_max_bytes=16 << 20)
    plain = it.operator.ask(*wire.FETCH, fetch)
    assert len(plain["Responses"][0]["Partitions"][0]["Records"]) == 20 * len(batch)
    client.send(*wire.FETCH, fetch)
    time.sleep(0.3)
    return "the same" if client.answer(*wire.FETCH) == plain == client.ask(*wire.FETCH, fetch) else "another"


# --- certificates
def certified(it, most=None, **how):
    certificate = Certificate(it.folder, "client", **{"issuer": it.ca, "subject": "admin", **how})
    client = it.connect("SSL", it.context(certificate, most))
    return client.ask("DescribeLogDirs", 4, {"Topics": None})["ErrorCode"]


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
    ("control, by an intermediate", "0", lambda it: chain_of(it, 1)),
    ("expired", "alert CERTIFICATE_EXPIRED", lambda it: {"days": (-9, -1)}),
    ("not valid yet", "alert CERTIFICATE_EXPIRED", lambda it: {"days": (1, 9)}),
    ("signed by itself", "alert UNKNOWN_CA", lambda it: {"issuer": None}),
    ("of another authority with the same name", "alert DECRYPT_ERROR", lambda it: {"issuer": Certificate(it.folder, "twin", ca=True, subject="ca")}),
    ("for servers alone", "alert UNSUPPORTED_CERTIFICATE", lambda it: {"usage": "SERVER_AUTH"}),
    ("without its intermediate", "alert UNKNOWN_CA", lambda it: {**chain_of(it, 1), "more": ()}),
    ("signed by a client", "alert .*", below_leaf),
    ("a chain of 100", "alert .*|closed", lambda it: chain_of(it, 100)),
    ("a right one with 99 that prove nothing", CLOSED, lambda it: {"more": chain_of(it, 99)["more"]}),
    ("a name that goes on after a zero", "31", lambda it: {"subject": "admin\0.evil"}),
    ("a name with a line end", CLOSED, lambda it: {"subject": "admin\nevil"}),
]:
    attack(f"certificate: {name}", wanted, lambda it, how=how: certified(it, **how(it)))
attack("certificate: none", "alert CERTIFICATE_REQUIRED", lambda it: it.connect("SSL").end())
attack("certificate: expired, under TLS 1.2", "alert CERTIFICATE_EXPIRED", lambda it: certified(it, TLS12, days=(-9, -1)))


@attack("certificate: expired, by a session from before", "resumed, closed")
def _(it):
    context = it.context(Certificate(it.folder, "client", it.ca, days=(-1, 2 / 86400)))
    first = it.connect("SSL", context)
    assert first.is_served()
    time.sleep(3.5)
    second = it.connect("SSL", context, session=first.socket.session)
    return f"{'resumed' if second.socket.session_reused else 'new'}, {'served' if second.is_served() else CLOSED}"


@attack("certificate: a session from a listener that asks for none", "alert CERTIFICATE_REQUIRED")
def _(it):
    context = it.context()
    first = it.connect("SASL_SSL", context)
    first.handshake("PLAIN")
    it.connect("SSL", context, session=first.socket.session).end()


# --- the order of SASL
exchange("order: control", SERVED, lambda c, it: c.plain("alice", PASSWORDS["alice"]))
exchange("order: a token without a handshake", CLOSED, lambda c, it: c.token(b"\0alice\0" + PASSWORDS["alice"].encode()))
exchange("order: a change before a handshake", CLOSED, lambda c, it: c.try_create("never", 1))
exchange("order: a change after a handshake", CLOSED, lambda c, it: c.handshake("PLAIN") or c.try_create("never", 1))
exchange("order: a change in the midst of SCRAM", CLOSED, lambda c, it: c.scram_last("admin", "x") and c.try_create("never", 1))
exchange("order: two handshakes", "34, closed", lambda c, it: c.handshake("PLAIN") or c.handshake("PLAIN"))
exchange("order: a mechanism in small letters", "33, closed", lambda c, it: c.handshake("plain"))
exchange("order: a token after success", "34, served", lambda c, it: c.plain("alice", PASSWORDS["alice"]) or c.token(b"\0admin\0x"))
exchange("order: again, as another", REFUSED, lambda c, it: c.plain("alice", PASSWORDS["alice"]) or c.plain("admin", PASSWORDS["admin"]))
exchange("order: again, with a wrong password", REFUSED, lambda c, it: c.plain("alice", PASSWORDS["alice"]) or c.plain("alice", "x"))
exchange("order: a token of 400 kB", CLOSED, lambda c, it: c.begin("PLAIN", bytes(400_000)))
exchange("order: a frame of 100 MiB", CLOSED, lambda c, it: c.raw(struct.pack(">i", 100 << 20)).end())
exchange("order: a request instead of a bare token", CLOSED, lambda c, it: c.handshake("PLAIN", 0) or c.try_create("never", 1))
exchange("order: silence", CLOSED, lambda c, it: c.end())


@attack("order: a change, and a right password, behind a wrong one in one write", "3")
def _(it):
    client = it.connect()
    tokens = [{"AuthBytes": f"\0admin\0{password}".encode()} for password in ("Wrong-Secret-6", PASSWORDS["admin"])]
    create = {"Topics": [{"Name": "never", "NumPartitions": 1, "ReplicationFactor": 1}], "timeoutMs": 1000}
    requests = [("SaslHandshake", 1, {"Mechanism": "PLAIN"}), *(("SaslAuthenticate", 2, token) for token in tokens), ("CreateTopics", 7, create)]
    answer(lambda _: client.raw(b"".join(client.frame(*request) for request in requests)).end(), it)
    return it.operator.ask("Metadata", 9, {"Topics": [{"Name": "never"}], "AllowAutoTopicCreation": False})["Topics"][0]["ErrorCode"]


# --- passwords
for name, token in {
    "empty": b"", "zeros alone": b"\0\0", "four fields": b"\0alice\0" + PASSWORDS["alice"].encode() + b"\0",
    "as another": b"admin\0alice\0" + PASSWORDS["alice"].encode(), "the beginning of the password": b"\0alice\0Alice",
    "the password as the name": b"\0Wrong-Secret-6\0alice", "no UTF-8": b"\0\xff\xfe\0\xff", "60 000 zeros": bytes(60_000),
}.items():
    exchange(f"plain: {name}", REFUSED, lambda c, it, token=token: c.begin("PLAIN", token))
exchange("scram: control", SERVED, lambda c, it: c.scram("alice", PASSWORDS["alice"]))
for name, first in {
    "empty": b"", "channel binding": b"p=tls-unique,,n=alice,r=x", "binding is said to be possible": b"y,,n=alice,r=x", "no nonce": b"n,,n=alice,r=",
    "a wrong escape": b"n,,n=al=69ce,r=x", "as another": b"n,a=admin,n=alice,r=x", "a nonce of 60 kB": b"n,,n=alice,r=" + b"x" * 60_000,
}.items():
    exchange(f"scram: {name}", REFUSED, lambda c, it, first=first: c.begin("SCRAM-SHA-256", first))
for name, change in {
    "no proof": lambda last: last.split(b",p=")[0] + b",p=", "a proof that goes on": lambda last: last[:-1] + b"AAAAA",
    "another header": lambda last: last.replace(b"c=biws", b"c=eSws"), "the first message again": lambda last: b"n,,n=alice,r=nonce",
}.items():
    exchange(f"scram: {name}", REFUSED, lambda c, it, change=change: c.token(change(c.scram_last("alice", PASSWORDS["alice"]))))
exchange("scram: the proof of another exchange", REFUSED,
         lambda c, it: c.scram_last("alice", "x") and c.token(it.connect().scram_last("alice", PASSWORDS["alice"])))


@attack("scram: which users there are", "alike")
def _(it):
    def seen(name):
        client = it.connect()
        last, challenge = client.scram_last(name, "x"), client.last["AuthBytes"]
        return challenge.split(b",")[1], (len(challenge), challenge.split(b",")[2], client.token(last), client.last["ErrorMessage"])
    known, unknown, again = seen("alice"), seen("nobody"), seen("nobody")
    return "alike" if known[1] == unknown[1] and unknown == again else f"{known} {unknown} {again}"


# --- tokens of OAuth (RFC 8725)
def mac(key):
    return lambda data: hmac.digest(key, data, "sha256")


def public_pem(issuer):
    return issuer.keys["rsa"].public_key().public_bytes(lab.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def with_claims(token, other):
    return ".".join([token.split(".")[0], other.split(".")[1], token.split(".")[2]])


for name, make in {
    "control, RS256": lambda i: i.token(), "control, ES256": lambda i: i.token("ec"), "control, EdDSA": lambda i: i.token("ed"),
    "control, within the skew": lambda i: i.token(iat=1, exp=int(time.time()) - 5),
    "alg none": lambda i: i.token(alg="none", sign=lambda data: b""), "alg nOnE": lambda i: i.token(alg="nOnE", sign=lambda data: b""),
    "HMAC by the public key": lambda i: i.token(alg="HS256", sign=mac(public_pem(i))),
    "HMAC by a secret in the JWKS": lambda i: i.token("shared", "HS256", sign=mac(b"k" * 32)),
    "an algorithm that the key is not for": lambda i: i.token(alg="RS512"), "a key of 1024 bits": lambda i: i.token("weak"),
    "the key of another kind": lambda i: i.token(header={"kid": "ec"}), "a signature of zeros": lambda i: i.token("ec", sign=lambda data: bytes(64)),
    "its own key in the header": lambda i: i.token("own", header={"jwk": i.jwk("own"), "kid": None}),
    "its own keys by jku": lambda i: i.token("own", header={"jku": "http://127.0.0.1:1/"}),
    "a path as kid": lambda i: i.token(alg="HS256", header={"kid": "../../dev/null"}, sign=mac(b"")),
    "other claims": lambda i: with_claims(i.token(), i.token(sub="admin")), "a critical extension": lambda i: i.token(header={"crit": ["b64"]}),
    "five parts, as if encrypted": lambda i: i.token() + ".AA.AA", "a header 40 000 deep": lambda i: b64(b"[" * 40_000) + ".e30.AA",
    "expired": lambda i: i.token(iat=1, exp=int(time.time()) - 60), "without an end": lambda i: i.token(exp=None),
    "an end as text": lambda i: i.token(exp="99999999999"), "not valid yet": lambda i: i.token(nbf=int(time.time()) + 60),
    "another issuer": lambda i: i.token(iss="issuer.evil"), "issuers in a list": lambda i: i.token(iss=["issuer"]),
    "another audience": lambda i: i.token(aud=["corelog2"]), "no audience": lambda i: i.token(aud=None),
    "a subject that is admin once trimmed": lambda i: i.token(sub="admin\u00a0"), "a subject that is no text": lambda i: i.token(sub=["admin"]),
}.items():
    def bearer(client, it, make=make):
        SECRETS.append(make(it.issuer))
        return client.bearer(SECRETS[-1])
    exchange(f"jwt: {name}", SERVED if name.startswith("control") else REFUSED, bearer)
exchange("jwt: a request instead of the last word", "0, closed", lambda c, it: c.begin("OAUTHBEARER", b"n,,\1auth=Bearer a.b.c\1\1"))
exchange("jwt: a request after its end", "0, closed", lambda c, it: c.bearer(it.issuer.token(exp=time.time() + 1)) or time.sleep(1.2) or 0)


# --- delegation tokens, and rights
def delegated(it, **fields):
    token = it.user("alice").ask("CreateDelegationToken", 3, {"Renewers": [], "MaxLifetimeMs": 60_000, **fields})
    SECRETS.append(base64.b64encode(token["Hmac"] or b"there is none").decode())
    return token, (token["TokenId"], SECRETS[-1], ",tokenauth=true")


def after_its_end(client, it):
    _, login = delegated(it, MaxLifetimeMs=100)
    time.sleep(0.2)
    return client.scram(*login)


exchange("delegation: control", SERVED, lambda c, it: c.scram(*delegated(it)[1]))
exchange("delegation: after its end", REFUSED, after_its_end)
exchange("delegation: with the HMAC of another", REFUSED, lambda c, it: c.scram(delegated(it)[1][0], *delegated(it)[1][1:]))
exchange("delegation: a user's password as a token's", REFUSED, lambda c, it: c.scram("admin", PASSWORDS["admin"], ",tokenauth=true"))
exchange("delegation: a token by a token", "64, served",
         lambda c, it: c.scram(*delegated(it)[1]) or c.ask("CreateDelegationToken", 3, {"Renewers": []})["ErrorCode"])
attack("delegation: one for a super user", "65", lambda it: delegated(it, OwnerPrincipalType="User", OwnerPrincipalName="admin")[0]["ErrorCode"])
attack("delegation: one of 3 MB", "42",
       lambda it: delegated(it, Renewers=[{"PrincipalType": "User", "PrincipalName": "x" * 32_000}] * 100)[0]["ErrorCode"])


@attack("delegation: all that there is room for", "44, and 0 for another")
def _(it):
    alice, wanted = it.user("alice"), {"Renewers": [{"PrincipalType": "User", "PrincipalName": "x" * 4000}], "MaxLifetimeMs": 60_000}
    while not (code := alice.ask("CreateDelegationToken", 3, wanted)["ErrorCode"]):
        pass
    return f"{code}, and {it.user('admin').ask('CreateDelegationToken', 3, wanted)['ErrorCode']} for another"


def acl(topic, operation=2):
    return {"ResourceType": 2, "ResourceName": topic, "ResourcePatternType": 3, "Principal": "User:alice", "Host": "*", "Operation": operation, "PermissionType": 3}


attack("rights: to give oneself some", "31", lambda it: it.user("alice").ask("CreateAcls", 3, {"Creations": [acl("*")]})["Results"][0]["ErrorCode"])


@attack("rights: to delete by an id that this node does not know", "100, and the controller is not asked")
def _(it):
    before = it.text("audit").count("DeleteTopics")
    code = it.user("alice").ask("DeleteTopics", 6, {"Topics": [{"Name": None, "TopicId": b"u" * 16}], "TimeoutMs": 1000})["Responses"][0]["ErrorCode"]
    return f"{code}, and the controller is {'asked' if eventually(lambda: it.text('audit').count('DeleteTopics') > before, 0.5) else 'not asked'}"


@attack("rights: to learn the id of a hidden topic", "29, no id")
def _(it):
    it.operator.create("unseen", 1)
    it.operator.ask("UpdateFeatures", 1, {"timeoutMs": 5000, "FeatureUpdates": [{"Feature": "share.version", "MaxVersionLevel": 1, "UpgradeType": 1}]})
    it.operator.ask("CreateAcls", 3, {"Creations": [{**acl("own", 3), "ResourceType": 3}]})
    asked = {"GroupId": "own", "Topics": [{"TopicName": "unseen", "Partitions": [{}]}]}
    topic = it.user("alice").ask("AlterShareGroupOffsets", 0, asked)["Responses"][0]
    return f"{topic['Partitions'][0]['ErrorCode']}, {'an' if any(topic['TopicId']) else 'no'} id"


def unread(it, connections, times, name, version, body):
    """Whether another is answered long before the 30 s after which these are cut in any case."""
    def send(client, frames):
        answer(lambda _: [client.raw(frames) for _ in range(times)], it)
    hogs = [it.connect("SASL_PLAINTEXT") for _ in range(connections)]
    for hog in hogs:
        assert hog.plain("alice", PASSWORDS["alice"]) == 0
    senders = [threading.Thread(target=send, args=(hog, hog.frame(name, version, body))) for hog in hogs]
    [sender.start() for sender in senders]
    time.sleep(4)
    served = answer(lambda _: all(it.user("admin").is_served() for _ in range(4)), it)
    for hog, sender in zip(hogs, senders):
        with contextlib.suppress(OSError):
            hog.socket.shutdown(socket.SHUT_RDWR)
        sender.join()
    return served


attack("rights: none, and denials of Produce that are not read", "True",
       lambda it: unread(it, 10, 200, "Produce", 9, {"Acks": 1, "TopicData": [{"Name": "t", "PartitionData": [{"Index": n} for n in range(10_000)]}]}))
attack("rights: none, and a pattern that takes 16 s", "128",
       lambda it: it.user("alice").ask("ListTransactions", 2, {"TransactionalIdPattern": "(?i)" + "[ -\U0010ffff]" * 3000})["ErrorCode"])
attack("rights: none, and a session of names of 32 kB", "0",
       lambda it: it.user("alice").ask("Fetch", 11, {"SessionEpoch": 0, "Topics": [{"Topic": "x" * 32_000, "Partitions": [{}]}]})["SessionId"])
attack("rights: none, and a request that names a million things", CLOSED,
       lambda it: len(it.user("alice").ask("Fetch", 4, {"Topics": [{"Topic": "t", "Partitions": Repeat({}, 1_000_000)}]})))


@attack("rights: none, and the fetch session of another", r"\{70\}, and it goes on")
def _(it):
    it.operator.create("payroll", 1)
    # Connections are dealt to the cores in turn, and each core has sessions of its own.
    owner, others = it.user("admin"), [it.user("alice") for _ in range(2 * os.cpu_count())]
    session = owner.ask("Fetch", 11, {"SessionEpoch": 0, "Topics": [{"Topic": "payroll", "Partitions": [{}]}]})["SessionId"]
    codes = [{alice.ask("Fetch", 11, {"SessionId": session, "SessionEpoch": epoch})["ErrorCode"] for alice in others} for epoch in (9, 1, -1)]
    return f"{codes[0] | codes[1]}, and it {'ends' if owner.ask('Fetch', 11, {'SessionId': session, 'SessionEpoch': 1})['ErrorCode'] else 'goes on'}"


@attack("rights: none, and answers that are not read after a Fetch, as if by a consumer", "a consumer is served")
def _(it):
    it.operator.create("consumed", 1)
    it.operator.produce("consumed", [(0, wire.batch([wire.record(bytes(100_000))]))])
    fetch, hogs = wire.fetch("consumed", [(0, 0)], wait_ms=18_000), [it.user("alice") for _ in range(8)]
    describe = hogs[0].frame("DescribeConfigs", 4, {"Resources": Repeat({"ResourceType": 2, "ResourceName": "x" * 200, "ConfigurationKeys": None}, 100_000)})
    for hog in hogs:
        hog.ask(*wire.FETCH, fetch)
    for hog in hogs:
        threading.Thread(target=answer, args=(lambda _, hog=hog: hog.raw(describe), it), daemon=True).start()
    time.sleep(2)
    return "a consumer " + ("is served" if it.user("admin").ask(*wire.FETCH, fetch)["Responses"][0]["Partitions"][0]["Records"] else "waits")


@attack("rights: a fetch that waits beyond its token", "0 bytes")
def _(it):
    it.operator.create("outlived", 1)
    client = it.connect()
    assert client.bearer(it.issuer.token(sub="admin", exp=int(time.time()) + 2)) == 0
    client.send(*wire.FETCH, wire.fetch("outlived", [(0, 0)], wait_ms=15_000))
    time.sleep(client.last["SessionLifetimeMs"] / 1000 + 0.5)
    it.operator.produce("outlived", [(0, wire.batch([wire.record(b"too late")]))])
    return f"{len(client.answer(*wire.FETCH)['Responses'][0]['Partitions'][0]['Records'] or b'')} bytes"


@attack("rights: a fetch that waits while they are taken away", "29")
def _(it):
    it.operator.create("waited", 1)
    it.operator.ask("CreateAcls", 3, {"Creations": [acl("waited")]})
    alice = it.user("alice")
    alice.send(*wire.FETCH, wire.fetch("waited", [(0, 0)], wait_ms=15_000))
    time.sleep(0.3)
    it.operator.ask("DeleteAcls", 3, {"Filters": [{"ResourceTypeFilter": 1, "ResourceNameFilter": None, "PatternTypeFilter": 1,
                                                   "PrincipalFilter": None, "HostFilter": None, "Operation": 1, "PermissionType": 1}]})
    it.operator.produce("waited", [(0, wire.batch([wire.record(b"not for alice")]))])
    return alice.answer(*wire.FETCH)["Responses"][0]["Partitions"][0]["ErrorCode"]


def reconfigure(it, name, value, node="1", more=()):
    configs = [{"Name": name, "ConfigOperation": 0, "Value": value} for name, value in [(name, value), *more]]
    resource = {"ResourceType": 4, "ResourceName": node, "Configs": configs}
    return it.operator.ask("IncrementalAlterConfigs", 1, {"Resources": [resource]})["Responses"][0]["ErrorCode"]


@attack("stores: a key that takes a petabyte to decrypt", "42")
def _(it):
    # PBES2 of scrypt with N = 2^40, and AES-256-CBC.
    scrypt = "3021" "06092b06010401da47040b" "3014" "0404" "00000000" "0206010000000000" "020108" "020101"
    cipher = "301d" "060960864801650304012a" "0410" + "00" * 16
    key = base64.b64encode(bytes.fromhex("3063" "304f" "06092a864886f70d01050d" "3042" + scrypt + cipher + "0410" + "00" * 16)).decode()
    key = f"-----BEGIN ENCRYPTED PRIVATE KEY-----\n{key}\n-----END ENCRYPTED PRIVATE KEY-----\n"
    chain = ("listener.name.ssl.ssl.keystore.certificate.chain", it.server.pem.decode())
    return reconfigure(it, "listener.name.ssl.ssl.keystore.key", key, more=[chain])


attack("stores: by another spelling of the node", "42", lambda it: reconfigure(it, "listener.name.ssl.ssl.keystore.location", "/", "01"))
attack("stores: those that a node needs to come back", "42", lambda it: reconfigure(it, "listener.name.cluster.ssl.truststore.location", "trusted.pem"))
attack("stores: of no listener", "42", lambda it: reconfigure(it, "listener.name.sll.ssl.truststore.location", "trusted.pem"))
attack("stores: certificates are not asked for any more", "42", lambda it: reconfigure(it, "listener.name.ssl.ssl.client.auth", "none"))
attack("stores: a file without end", "42", lambda it: reconfigure(it, "listener.name.ssl.ssl.keystore.location", "/dev/zero"))


attack("stores: a client's certificate as the own", "42",
       lambda it: reconfigure(it, "listener.name.ssl.ssl.keystore.location", Certificate(it.folder, "mere", it.ca, usage="CLIENT_AUTH", subject="server").path))


@attack("stores: a damaged file, then a renewed one", "old, new")
def _(it):
    def shown():
        return "old" if it.connect().socket.getpeercert(True) == it.server.certificate.public_bytes(serialization.Encoding.DER) else "new"
    Path(it.server.path).write_text("-----BEGIN CERTIFICATE-----\n")
    eventually(lambda: "keeps its old certificates" in it.text("log"))
    before = shown()
    Certificate(it.folder, "server", it.ca)
    eventually(lambda: shown() == "new")
    return f"{before}, {shown()}"


# --- the other ports
def metrics(it, authorization, secure=True):
    client = it.connect("metrics", it.context() if secure else None)
    said = client.raw(f"GET /metrics HTTP/1.1\r\n{authorization}\r\n".encode()).socket.recv(12)
    return said[9:].decode() if said.startswith(b"HTTP") else CLOSED


BEARER = f"Authorization: Bearer {lab.METRICS_TOKEN}\r\n"
attack("metrics: control", "200", lambda it: metrics(it, BEARER))
attack("metrics: without a token", "401", lambda it: metrics(it, ""))
attack("metrics: with the beginning of it", "401", lambda it: metrics(it, BEARER[:-3] + "\r\n"))
attack("metrics: without TLS", CLOSED, lambda it: metrics(it, BEARER, secure=False))


@attack("metrics: a slow probe behind 40 silent ones", "200")
def _(it):
    _silent, probe = [it.connect("metrics") for _ in range(40)], it.connect("metrics", it.context())
    time.sleep(0.05)
    return probe.raw(f"GET /live HTTP/1.1\r\n{BEARER}\r\n".encode()).socket.recv(12)[9:].decode()


attack("nodes: a frame without TLS", CLOSED, lambda it: it.connect("nodes").raw(b"CLNK\x01\x00" + bytes(52)).end())


@attack("nodes: with a client's certificate", "alert .*")
def _(it):
    context = it.context(Certificate(it.folder, "client", it.ca))
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    it.connect("nodes", context).end()


# --- floods
def flood(it, listener, data):
    """All from the address of the one who is to get in."""
    sockets = []
    for _ in range(FLOOD):
        sockets.append(socket.create_connection(("127.0.0.1", it.ports[listener]), 20))
        answer(lambda _: sockets[-1].sendall(data), it)
    return borne(it)


def borne(it):
    is_served, most = it.user("alice").is_served(), lab.status_mib(it.process.pid, "VmHWM")
    return f"others are {'served' if is_served else 'not served'}, {most} MiB at most is {'within' if most << 20 <= lab.MEMORY else 'beyond'} --memory"


def same_assignment(it):
    it.operator.find_coordinator("synced")
    protocol = {"SessionTimeoutMs": 30_000, "RebalanceTimeoutMs": 1000, "ProtocolType": "x", "Protocols": [{"Name": "p"}]}
    joined = it.operator.ask("JoinGroup", 3, {"GroupId": "synced", **protocol})
    sync = {"GroupId": "synced", "GenerationId": joined["GenerationId"], "MemberId": joined["MemberId"]}
    assert it.operator.ask("SyncGroup", 3, {**sync, "Assignments": [{"MemberId": joined["MemberId"], "Assignment": bytes(900_000)}]})["ErrorCode"] == 0
    hogs = [lab.Client(it.ports["PLAINTEXT"], receive_buffer=4096) for _ in range(2000)]
    for hog in hogs:
        answer(lambda _: hog.raw(hog.frame("SyncGroup", 3, sync) * 6), it)
    time.sleep(5)
    return borne(it)


def many_topics(it):
    topics = [{"Name": f"t{number}", "NumPartitions": 1, "ReplicationFactor": 1} for number in range(10_000)]
    clients = [it.connect("PLAINTEXT") for _ in range(20)]
    frame = clients[0].frame("CreateTopics", 7, {"Topics": topics, "timeoutMs": 30_000, "validateOnly": True})
    askers = [threading.Thread(target=lambda client=client: client.raw(frame).receive()) for client in clients]
    [asker.start() for asker in askers]
    [asker.join() for asker in askers]
    return borne(it)


if FLOOD:
    BORNE = r"others are served, \d+ MiB at most is within --memory"
    attack("flood: silence", BORNE, lambda it: flood(it, "SASL_SSL", b""))
    attack("flood: hellos", BORNE, lambda it: flood(it, "SASL_SSL", hello(it)))
    attack("flood: most of a hello of 64 KiB", BORNE,
           lambda it: flood(it, "SASL_SSL", b"\x16\x03\x01\x00\x04\x01\x00\xff\xf0" + (b"\x16\x03\x01\x3a\x98" + bytes(15_000)) * 4))
    attack("flood: the beginning of a token of 60 kB", BORNE, lambda it: flood(it, "SASL_PLAINTEXT", struct.pack(">i", 60_000) + bytes(30_000)))
    attack("flood: the same assignment of 900 kB, which is not read", BORNE, same_assignment)
    attack("flood: whether 10 000 topics could be made", BORNE, many_topics)


# --- what the broker has written down
@attack("audit: strangers at the other ports", "CLUSTER METRICS")
def _(it):
    metrics(it, "Authorization: Bearer Wrong-Secret-6\r\n")
    answer(lambda _: it.connect("nodes").raw(b"GET / HTTP/1.1\r\n\r\n").end(), it)
    return " ".join(port for port in ("CLUSTER", "METRICS") if eventually(lambda: f'"listener":"{port}"' in it.text("audit"), 5))


@attack("audit: denials without end, and a line of one's own", "counted, a change is not lost")
def _(it):
    alice, before = it.user("alice"), it.text("audit").rfind("\n") + 1
    for number in range(5):
        alice.ask("Metadata", 9, {"Topics": [{"Name": f'x{number}{n}"}}\n{{"event":"forged"}}'} for n in range(500)]})
    it.operator.create("in-the-flood", 1)
    # A thread of its own writes them, some time after the answer.
    eventually(lambda: all(word in it.text("audit")[before:] for word in ('"missing"', "in-the-flood")))
    lines = [json.loads(line) for line in it.text("audit")[before:].split("\n")[:-1]]
    assert not any(line["event"] == "forged" for line in lines)
    is_counted = any(line["event"] == "missing" and line["of"] == "denied" for line in lines)
    return f"{'counted' if is_counted else 'not counted'}, a change is " + ("not lost" if any(line.get("what") == ["in-the-flood"] for line in lines) else "lost")


@attack("audit: a change behind long ones, after the file was rotated", "True")
def _(it):
    (it.folder / "audit").rename(it.folder / "audit.1")
    (it.folder / "audit").touch()
    it.operator.ask("CreateAcls", 3, {"Creations": [acl(f"{n}" + "p" * 500) for n in range(40)] + [acl("hidden")]})
    return eventually(lambda: "hidden" in it.text("audit"), 10)


@attack("audit: secrets in it, in the log, in configs or on the disk", "none")
def _(it):
    configs = it.operator.ask("DescribeConfigs", 4, {"Resources": [{"ResourceType": 4, "ResourceName": "1"}], "IncludeSynonyms": True})
    text = "".join(path.read_text() for path in it.folder.glob("audit*")) + it.text("log") + str(configs) + (it.folder / "data/@metadata/log-a").read_text("latin-1")
    return ", ".join(secret[:20] for secret in SECRETS if secret in text) or "none"


def eventually(condition, patience=30):
    end = time.monotonic() + patience
    while not condition() and time.monotonic() < end:
        time.sleep(0.02)
    return condition()


def answer(act, it):
    try:
        return str(act(it))
    except ssl.SSLError as error:
        return f"alert {error.reason.split('ALERT_')[1]}" if "ALERT_" in (error.reason or "") else CLOSED
    except (EOFError, ConnectionError):
        return CLOSED
    except (TimeoutError, subprocess.TimeoutExpired):
        return "no answer"


def main():
    chosen = [it for it in ATTACKS if re.search(sys.argv[1] if len(sys.argv) > 1 else "", it[0])]
    with tempfile.TemporaryDirectory() as folder:
        it, failed = lab.Lab(Path(folder)), 0
        try:
            for name, wanted, act in chosen:
                most = it.sockets()
                it.forget_peak()
                said = answer(act, it)
                gc.collect()
                holds = re.fullmatch(wanted, said) and eventually(lambda: it.sockets() <= most) and it.operator.is_served()
                failed += not holds
                print("pass" if holds else "FAIL", f"{name}: {said} | {it.held()[0]} MiB, {it.held()[1]} descriptors", flush=True)
        finally:
            it.process.kill()
    print(f"attacks: {len(chosen) - failed} passed, {failed} failed")
    return failed > 0


if __name__ == "__main__":
    sys.exit(main())
