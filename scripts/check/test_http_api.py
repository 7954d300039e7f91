"""Fuzzes the HTTP API of a new broker with schemathesis, from the broker's own OpenAPI document.

Fails on a server error, on a response that contradicts the document, or if the broker exits or logs a panic. --count is
the number of random requests per operation, in addition to the boundary cases (40).
"""

import base64
import collections
import io
import json
from pathlib import Path

import pytest
import urllib3
from check.api_client import TIMEOUT_S, Api, wait_until
from local_cluster import AUTHORIZER, LocalCluster

pytestmark = pytest.mark.nightly

CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
# Topics of these sizes would fit into the broker's memory, and take long to create. The broker must reject larger ones.
SLOW_PARTITION_COUNTS = range(17, 100_000)

MAX_INT32, MAX_INT64 = 2**31 - 1, 2**63 - 1
POSITIONS = [
    "earliest",
    "latest",
    "0",
    "3",
    "-2",
    "+2",
    "-15m",
    "2026-03-01T12:00:00Z",
    "9999-12-31T23:59:59Z",
    "@0",
    "-99999999999d",
]
POSITIONS += [f"{sign}{MAX_INT64}" for sign in ("", "-", "+", "@")]
# Random text is almost never valid in these parameters, so most requests take their values from here.
DICTIONARIES = {
    ("path.topic", "query.topic", "body.changes[*].topic"): ["orders"] * 4 + ["__consumer_offsets"],
    ("path.group",): ["billing"],
    ("path.node", "query.node"): [1],
    ("path.operation", "body.changes[*].partition", "body.records[*].partition", "body.replicas", "body.partitions"): [
        0,
        1,
        1,
        2,
        5,
    ],
    ("body.changes[*].old", "body.changes[*].new"): [0],
    ("query.from", "query.until", "query.to"): POSITIONS,
    ("query.partitions",): ["0", "2,1", "0,0", "3", "-1", str(MAX_INT32)],
    ("query.partition",): ["orders-0", "orders-3", f"orders-{MAX_INT32}"],
    ("query.principal", "body.acls[*].principal"): ["User:ada", "User:*", "User:", "Group:a"],
    ("query.pattern", "body.acls[*].pattern"): ["literal", "prefixed"],
    ("query.permission", "body.acls[*].permission"): ["allow", "deny"],
    ("query.host", "body.acls[*].host"): ["*", "127.0.0.1", "::1"],
    ("query.name", "body.acls[*].name", "body.name"): ["orders", "new", "kafka-cluster", "*"],
}
# Valid requests for the operations at which generated ones rarely succeed.
VALID_REQUESTS = {
    "POST /api/v1/topics": {"body": {"name": "example", "partitions": 2, "configs": {"retention.ms": "7d"}}},
    "POST /api/v1/acls": {
        "body": {"acls": [{"principal": "User:ada", "resource_type": "cluster", "operation": "describe"}]}
    },
    "GET /api/v1/explain": {"query": {"topic": "orders"}},
    "GET /api/v1/topics/{topic}/records": {"path_parameters": {"topic": "orders"}},
    "GET /api/v1/topics/{topic}/records/stream": {
        "path_parameters": {"topic": "orders"},
        "query": {"from": "earliest"},
    },
    "PATCH /api/v1/groups/{group}/offsets": {
        "path_parameters": {"group": "billing"},
        "body": {"changes": [{"topic": "orders", "partition": 0, "old": 0, "new": 0}]},
    },
}
# The share of the operations that must succeed at least once.
# Some cannot, such as a login or the drain of the only node.
MIN_SUCCEEDING_SHARE = 0.8


def create_examples(api):
    """Creates the topic and the group that the document uses as examples, unless they exist."""
    if not any(topic["name"] == "orders" for topic in api.get("/topics?search=orders")["items"]):
        api.call("POST", "/topics", {"name": "orders", "partitions": 3})
        records = [
            {"key": f"key-{number}", "value": "text", "headers": [{"key": "name", "value": None}]}
            for number in range(9)
        ]
        api.call(
            "POST", "/topics/orders/records", {"records": [*records, {"value": {"base64": "/wA="}}, {"value": None}]}
        )
    api.call("PATCH", "/groups/billing/offsets", api.get("/groups/billing/offsets/preview?topic=orders&to=earliest"))
    return True


def configuration():
    """Returns the text of schemathesis.toml."""
    lines = ["[parameters]"]
    for number, parameters in enumerate(DICTIONARIES):
        lines += [f'"{parameter}" = {{ dictionary = "d{number}", probability = 0.8 }}' for parameter in parameters]
    lines += [
        f"[dictionaries.d{number}]\nvalues = {json.dumps(values)}"
        for number, values in enumerate(DICTIONARIES.values())
    ]
    return "\n".join(lines)


@pytest.fixture
def api(corelog, tmp_path):
    flags = f"""--memory 512MiB --journal 64MiB --listen SASL_PLAINTEXT://127.0.0.1:0 {AUTHORIZER}
        --set super.users=User:ANONYMOUS --set sasl.enabled.mechanisms=SCRAM-SHA-256"""
    with LocalCluster(corelog, tmp_path, flags) as cluster:
        api = Api(cluster.nodes[0].http)
        wait_until("the examples", lambda: create_examples(api))
        yield api
        cluster.nodes[0].wait_until_ready()
        api.call("POST", "/topics", {"name": "after-fuzzing", "partitions": 1})
        assert api.call("POST", "/topics/after-fuzzing/records", {"records": [{"value": "text"}]})["records"] == 1


def test_forged_cursors(api):
    """Reads records at well-formed cursors that no page has returned. Random text never decodes that far."""
    cursor = api.get("/topics/orders/records?limit=1")["next_cursor"]
    real = json.loads(base64.urlsafe_b64decode(cursor + "=="))
    offsets, indexes = [-1, 0, 2, MAX_INT64], [-1, 0, MAX_INT32]
    forged = [
        {"ranges": [[index, start, end]] * count}
        for index in indexes
        for start in offsets
        for end in offsets
        for count in (1, 2)
    ]
    forged += [
        {"ranges": [[index, 0, MAX_INT64] for index in range(3)]},
        *({"ranges": [], "next_partition": it} for it in indexes),
    ]
    for fields in forged:
        assert fields.keys() <= real.keys(), f"a cursor now has the fields {list(real)}"
        cursor = base64.urlsafe_b64encode(json.dumps(real | fields).encode()).decode().rstrip("=")
        response = urllib3.request(
            "GET", f"{api.origin}/api/v1/topics/orders/records?cursor={cursor}", retries=False, timeout=TIMEOUT_S
        )
        assert response.status < 500, f"the cursor {fields}: {response.data.decode()}"


def end_stream(response, **_):
    """Keeps only the status and the headers of an endless response."""
    if response.headers.get("Content-Type", "").startswith("text/event-stream"):
        response.close()
        response.raw = urllib3.HTTPResponse(io.BytesIO(), response.raw.headers, preload_content=False)


def before_add_examples(context, examples):
    if request := VALID_REQUESTS.get(context.operation.label):
        examples.append(context.operation.Case(**request, media_type="application/json" if "body" in request else None))


def before_call(context, case, kwargs):
    kwargs["hooks"] = {"response": end_stream}
    # A random cursor is invalid, and would hide the effect of the other parameters.
    if isinstance(case.query, dict) and len(str(case.query.get("cursor"))) % 3 != 1:
        case.query.pop("cursor", None)
    count = case.body.get("partitions") if isinstance(case.body, dict) else None
    if isinstance(count, int) and count in SLOW_PARTITION_COUNTS:
        case.body["partitions"] = 1 + count % 16


def test_generated_requests(api, seed, count, tmp_path, monkeypatch, cleanup):
    # This import takes seconds.
    import schemathesis.cli

    statuses = collections.defaultdict(collections.Counter)

    def after_call(context, case, response):
        if case.method.upper() != case.operation.method.upper():
            return
        statuses[case.operation.label][response.status_code] += 1
        if (
            response.status_code == 204
            and case.method.upper() == "DELETE"
            and {"orders", "billing"} & {*case.path_parameters.values()}
        ):
            wait_until("the deleted example", lambda: create_examples(api))

    cleanup.callback(schemathesis.hooks.unregister_all)
    for hook in before_add_examples, before_call, after_call:
        schemathesis.hook(hook)
    monkeypatch.chdir(tmp_path)
    Path("schemathesis.toml").write_text(configuration())
    # Random credentials would end nearly every request at the login.
    arguments = f"""run {api.origin}/api/v1/openapi.json --checks {CHECKS} --phases examples,coverage,fuzzing
        --seed {seed} --max-examples {count or 40} --request-timeout {TIMEOUT_S} --generation-database none
        --suppress-health-check all --generation-with-security-parameters false --continue-on-failure --warnings off"""
    with pytest.raises(SystemExit) as ending:
        schemathesis.cli.schemathesis.main(arguments.split())
    print("responses:", dict(sum(statuses.values(), collections.Counter())))
    assert not ending.value.code
    rejected = sorted(label for label, counts in statuses.items() if min(counts) >= 300)
    print("never successful:", ", ".join(rejected))
    assert len(rejected) < (1 - MIN_SUCCEEDING_SHARE) * len(statuses), "too few requests are valid; extend DICTIONARIES"
