"""Logs in to the console with a password, an OAuth token and a client certificate."""

import base64
import json
import re

import pytest
import tools
from check.api_client import TIMEOUT_S, Api, wait_until
from check.console.tab import SMALL_BROKER, operate
from confluent_kafka.admin import AclBinding, AclOperation, AclPermissionType, AdminClient
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from local_cluster import AUTHORIZER, LocalCluster
from playwright.sync_api import expect

pytestmark = pytest.mark.ci

PASSWORDS = {"admin": "Admin-Secret-1", "ada": "Ada-Secret-2"}
ADMIN_LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": "admin",
    "sasl.password": PASSWORDS["admin"],
}


def log_in(ui, user, password=None):
    ui.expect_title("Log in to Corelog")
    ui.fill({"User name": user, "Password": password or PASSWORDS[user]})
    ui.button("Log in").click()


def log_out(ui):
    ui.page.get_by_role("button", name="Log out").click()
    ui.expect_title("Log in to Corelog")
    assert not ui.page.context.cookies(), "the session cookie remains"


def wrong_password(ui):
    ui.open("/users")
    with ui.failing_request(401, "/session"):
        log_in(ui, "admin", "wrong")
    expect(ui.main.get_by_role("alert")).to_contain_text("Login failed")
    ui.view_in_both_themes("login")


def manage_users(ui):
    log_in(ui, "admin")
    expect(ui.column("Users", "User")).to_have_text(["admin"])
    assert ui.page.evaluate("document.cookie") == "" and ui.page.context.cookies(), (
        "a script can read the session cookie"
    )
    ui.page.reload()
    for name, password in ("ada", PASSWORDS["ada"]), ("temporary", "Temporary-Secret-3"):
        ui.start("Create user")
        ui.fill({"Name": name, "Password": password})
        expect(ui.dialog.get_by_role("code")).not_to_contain_text(password)
        assert name in ui.run_command(stdin=f"{password}\n")
        ui.finish("Create")
    ui.start("Create user")
    ui.fill({"Name": "ada", "Password": "Another-Secret-4"})
    with ui.failing_request(409, "/users/ada"):
        ui.button("Create").click()
    expect(ui.dialog.get_by_role("alert")).to_contain_text("User ada already exists")
    ui.screenshot("existing-user")
    ui.finish("Cancel")
    ui.start("Delete", ui.rows("Users").filter(has_text="temporary"))
    assert "temporary" in ui.run_command()
    ui.finish("Delete")
    expect(ui.column("Users", "User")).to_have_text(["ada", "admin"])
    ui.view_in_both_themes("users")


def manage_acls(ui):
    ui.go_to("ACLs")
    ui.start("Add ACLs")
    ui.fill({"Principal": "user:ada ", "Resource name": "public"})
    for operation in "read", "write":
        ui.dialog.get_by_label(operation, exact=True).check()
    assert "User:ada" in ui.run_command()
    ui.finish("Add")
    expect(ui.column("ACLs", "Operation")).to_have_text(["read", "write"])
    ui.view_in_both_themes("acls")
    ui.start("Delete", ui.rows("ACLs").filter(has_text="write"))
    assert "User:ada" in ui.run_command()
    ui.finish("Delete")
    expect(ui.column("ACLs", "Operation")).to_have_text(["read"])


def mistyped_acls(ui):
    ui.start("Add ACLs")
    ui.dialog.get_by_label("read", exact=True).check()
    ui.select("Pattern", "prefixed")
    for name, host, reason in ("a", "localhost", "must be an IP address"), ("*", "", "has the prefix *"):
        ui.fill({"Principal": "app", "Resource name": name, "Host": host})
        with ui.failing_request(400, "/acls"):
            ui.button("Add").click()
        expect(ui.dialog.get_by_role("alert")).to_contain_text(reason)
    ui.screenshot("refused-acl")
    ui.finish("Cancel")
    admin = AdminClient({**ui.cluster.client, **ADMIN_LOGIN})
    rule = "User:app ", "*", AclOperation.READ, AclPermissionType.DENY
    for created in admin.create_acls([AclBinding("topic", "public", "literal", *rule)]).values():
        created.result(TIMEOUT_S)
    ui.page.reload()
    expect(ui.column("ACLs", "Problem")).to_have_text(["", re.compile("cannot match.*stray spaces")])
    ui.screenshot("mistyped-acl")
    ui.start("Delete", ui.rows("ACLs").filter(has_text="cannot match"))
    assert "User:app" in ui.run_command()
    ui.finish("Delete")
    expect(ui.column("ACLs", "Principal")).to_have_text(["User:ada"])
    ui.go_to("Topics")
    expect(ui.column("Topics", "Topic")).to_have_text(["private", "public"])
    log_out(ui)


def limited_user(ui):
    log_in(ui, "ada")
    expect(ui.column("Topics", "Topic")).to_have_text(["public"])
    ui.open("/topics/public/records")
    expect(ui.column("Records", "Value")).to_have_text(["public record"])
    ui.start("Produce")
    with ui.failing_request(403, "/topics/public/records"):
        ui.button("Produce").click()
    expect(ui.dialog.get_by_role("alert")).to_contain_text("Permission denied")
    ui.finish("Cancel")
    for section in "Mirrors", "Clients", "ACLs", "Users":
        ui.go_to(section)
        expect(ui.main.get_by_role("alert")).to_contain_text("Permission denied")
    ui.go_to("Schemas")
    expect(ui.main).to_contain_text("No schemas")
    ui.go_to("Overview")
    expect(ui.main).to_contain_text("Traffic, disks and events are hidden")
    expect(ui.stat("Topics")).to_have_text("1")
    ui.view_in_both_themes("limited")
    ui.go_to("Nodes", "Node 1")
    expect(ui.main).to_contain_text("The load needs Describe on the cluster")
    expect(ui.main).not_to_contain_text(re.compile("--memory|Memory"))
    log_out(ui)
    ui.page.reload()
    ui.expect_title("Log in to Corelog")


def test_password(corelog, tmp_path):
    password = PASSWORDS["admin"]
    (tmp_path / "users").write_text(f"admin={password}\n")
    client = tmp_path / "client.properties"
    client.write_text("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
                      f'sasl.jaas.config=ScramLoginModule required username="admin" password="{password}";\n')
    flags = f"""{SMALL_BROKER} --scram-users {tmp_path}/users {AUTHORIZER} --set super.users=User:admin
        --set sasl.enabled.mechanisms=SCRAM-SHA-256"""
    with LocalCluster(corelog, tmp_path, flags, protocol="SASL_PLAINTEXT") as cluster:
        admin = Api(cluster.nodes[0].http, f"admin:{password}")
        wait_until("the first user", lambda: admin.get("/users")["items"])
        for topic in "private", "public":
            admin.call("POST", "/topics", {"name": topic, "partitions": 1})
            admin.call("POST", f"/topics/{topic}/records", {"records": [{"value": f"{topic} record"}]})
        environment = {"CORELOG_COMMAND_CONFIG": str(client)}
        steps = wrong_password, manage_users, manage_acls, mistyped_acls, limited_user
        operate(cluster, *steps, environment=environment)


def create_topic_as(ui, user):
    expect(ui.page.get_by_text(user)).to_be_visible()
    ui.go_to("Topics")
    ui.start("Create topic")
    ui.fill({"Name": "own"})
    ui.finish("Create")
    ui.expect_title("own")


def test_token(corelog, tmp_path):
    encode = lambda data: base64.urlsafe_b64encode(data).rstrip(b"=").decode()
    key = Ed25519PrivateKey.generate()
    public = {"kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key().public_bytes_raw())}
    (tmp_path / "jwks.json").write_text(json.dumps({"keys": [public]}))
    claims = {"sub": "ada", "aud": "ours", "iss": "ours", "iat": 1, "exp": 1 << 33}
    signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "EdDSA"}, claims))
    token = f"{signed}.{encode(key.sign(signed.encode()))}"

    def token_login(ui):
        ui.open("/")
        ui.fill({"OAuth token": token})
        ui.button("Log in").click()
        create_topic_as(ui, "ada")
        log_out(ui)

    flags = f"""{SMALL_BROKER} --set sasl.enabled.mechanisms=OAUTHBEARER
        --set sasl.oauthbearer.jwks.endpoint.url=file:{tmp_path}/jwks.json
        --set sasl.oauthbearer.expected.audience=ours --set sasl.oauthbearer.expected.issuer=ours"""
    with LocalCluster(corelog, tmp_path, flags, protocol="SASL_PLAINTEXT") as cluster:
        operate(cluster, token_login)


def certificate_is_missing(ui):
    ui.open("/")
    expect(ui.main).to_contain_text("certificate that the cluster trusts")


def certificate_login(ui):
    ui.open("/")
    create_topic_as(ui, "CN=ada")


def test_certificate(corelog, tmp_path):
    folder = tmp_path / "certs"
    tools.run(corelog, "cert", folder, "--node", "127.0.0.1", "--client", "ada")
    flags = f"{SMALL_BROKER} --tls-cert {folder}/node-127.0.0.1.pem --tls-ca {folder}/ca.pem"
    with LocalCluster(corelog, tmp_path, flags, protocol="SSL") as cluster:
        api = Api(cluster.nodes[0].http, scheme="https")
        file = f"{folder}/client-ada.pem"
        certificates = [{"origin": api.origin, "certPath": file, "keyPath": file}]
        operate(cluster, certificate_is_missing, api=api, ignore_https_errors=True)
        operate(cluster, certificate_login, api=api, ignore_https_errors=True, client_certificates=certificates)
