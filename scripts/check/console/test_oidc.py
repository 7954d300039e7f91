"""Logs in to the console by redirect, at a real OpenID provider on another site."""

import contextlib
import re

import pytest
import tools
from check.api_client import TIMEOUT_S, Api, wait_until
from check.console.tab import SMALL_BROKER, operate
from confluent_kafka import Producer
from local_cluster import AUTHORIZER, LocalCluster
from oidc_provider import OidcProvider
from playwright.sync_api import expect

pytestmark = pytest.mark.ci

ACCOUNTS = {"ada": ["billing"], "bob": ["shipping"], "eve": [f"team-{it}" for it in range(257)]}
PASSWORD = "Admin-Secret-1"
BUTTON = "Log in with localhost"
CALLBACK = "/session/oidc/callback"


@contextlib.contextmanager
def started(corelog, folder, flags="", certificates=None):
    """Yields a node with the topics `invoices` and `payroll`, its provider, and the API of its super user.

    With the folder `certificates`, the console and the provider use https.
    """
    (folder / "users").write_text(f"admin={PASSWORD}\n")
    flags += f""" {SMALL_BROKER} --scram-users {folder}/users {AUTHORIZER} --set super.users=User:admin
        --log-level trace"""
    certificate = certificates and certificates / "node-localhost.pem"
    if certificate:
        (folder / "server.properties").write_text(
            "listener.name.sasl_ssl.oauthbearer.sasl.jaas.config=OAuthBearerLoginModule required "
            f'ssl.truststore.type="PEM" ssl.truststore.location="{certificates}/ca.pem";\n'
        )
        flags += f" --tls-cert {certificate} --config {folder}/server.properties"
    cluster = LocalCluster(corelog, folder, flags, protocol="SASL_SSL" if certificate else "SASL_PLAINTEXT")
    node = cluster.nodes[0]
    url = f"{'https' if certificate else 'http'}://{node.http}/"
    with OidcProvider(folder, ACCOUNTS, [url], certificate) as provider:
        node.command += f"{provider.broker_flags('SCRAM-SHA-256,OAUTHBEARER')} {provider.console_flags(url)}".split()
        with cluster:
            admin = Api(node.http, f"admin:{PASSWORD}")
            wait_until("the first user", lambda: admin.get("/users")["items"])
            wait_until("the signing keys", lambda: re.search(r"corelog_oauth_signing_keys\S* 1", admin.metrics()))
            for topic in "invoices", "payroll":
                admin.call("POST", "/topics", {"name": topic, "partitions": 1})
                admin.call("POST", f"/topics/{topic}/records", {"records": [{"value": f"one of the {topic}"}]})
            yield cluster, provider, admin
    log = node.log.read_text()
    assert provider.issued() and not [it for it in [*provider.issued(), "console-secret"] if it in log]


def sign_in(ui, provider, account, action="Sign in"):
    """Goes from the console's login page through that of the provider, which has forgotten earlier logins."""
    ui.other_origins.append(provider.issuer)
    ui.page.context.clear_cookies(domain="localhost")
    ui.button(BUTTON).click()
    ui.expect_title("Company login")
    ui.page.get_by_label("Account").fill(account)
    ui.page.get_by_role("button", name=action).click()


def log_out(ui):
    ui.page.get_by_role("button", name="Log out").click()
    ui.expect_title("Log in to Corelog")
    assert not ui.page.context.cookies(ui.api.origin), "a cookie of the console remains"


def log_in_as_admin(ui):
    ui.fill({"User name": "admin", "Password": PASSWORD})
    ui.button("Log in").click()
    expect(ui.page.get_by_text("User:admin")).to_be_visible()


def expect_failure(ui, words, screenshot):
    expect(ui.main.get_by_role("alert")).to_contain_text(words)
    expect(ui.button(BUTTON)).to_be_visible()
    assert "?" not in ui.page.url, "the provider's response remains in the address"
    ui.screenshot(f"oidc-{screenshot}")


def test_login(corelog, tmp_path):
    def returns_to_its_page(ui):
        ui.open("/topics/invoices/records")
        ui.expect_title("Log in to Corelog")
        ui.view_in_both_themes("oidc-login")
        sign_in(ui, provider, "ada")
        expect(ui.column("Records", "Value")).to_have_text(["one of the invoices"])
        assert ui.page.url == f"{ui.api.origin}/#/topics/invoices/records"
        assert ui.page.evaluate("document.cookie") == ""
        assert not [it for it in provider.issued() if it in ui.page.evaluate("JSON.stringify(localStorage)")]
        ui.page.reload()
        expect(ui.page.get_by_text("User:ada")).to_be_visible()
        log_out(ui)

    def replayed_response(ui):
        with ui.page.expect_request(re.compile(r"/\?code=")) as returned:
            sign_in(ui, provider, "ada")
        log_out(ui)
        with ui.failing_request(401, CALLBACK):
            ui.page.goto(returned.value.url)
        expect_failure(ui, "did not begin in this browser", "replayed")

    def wrong_state(ui):
        ui.page.context.clear_cookies()
        ui.button(BUTTON).click()
        ui.expect_title("Company login")
        with ui.failing_request(401, CALLBACK):
            ui.page.goto(f"{ui.api.origin}/?code=a&state=b")
        expect_failure(ui, "wrong state", "state")

    def refusals(ui):
        with ui.failing_request(401, CALLBACK):
            sign_in(ui, provider, "ada", "Cancel")
        expect_failure(ui, "access_denied", "cancelled")
        provider.change(audience="another")
        with ui.failing_request(401, CALLBACK):
            sign_in(ui, provider, "ada")
        expect_failure(ui, "the cluster does not accept it", "audience")
        provider.change(format="opaque")
        with ui.failing_request(503, CALLBACK):
            sign_in(ui, provider, "ada")
        expect_failure(ui, "opaque", "opaque")

    def another_address(ui):
        origin = ui.api.origin.replace("127.0.0.1", "localhost")
        ui.other_origins.append(origin)
        ui.page.goto(f"{origin}/#/topics")
        expect(ui.main.get_by_role("status")).to_contain_text("To log in with localhost, open")
        ui.screenshot("oidc-another-address")
        ui.main.get_by_role("link").click()
        expect(ui.button(BUTTON)).to_be_visible()
        assert ui.page.url == f"{ui.api.origin}/#/topics"

    def provider_is_down(ui):
        provider.kill()
        node = cluster.nodes[0]
        node.stop()
        node.start().wait_until_ready()
        ui.page.reload()
        with ui.failing_request(503, "/session/oidc"):
            ui.button(BUTTON).click()
        expect_failure(ui, "cannot get the provider's settings", "down")
        log_in_as_admin(ui)

    with started(corelog, tmp_path) as (cluster, provider, admin):
        acl = {"principal": "User:ada", "operation": "read", "resource_type": "topic", "name": "invoices"}
        admin.call("POST", "/acls", {"acls": [acl]})
        producer = Producer(cluster.client | provider.librdkafka("ada"))
        assert list(producer.list_topics(timeout=TIMEOUT_S).topics) == ["invoices"]
        del producer
        steps = returns_to_its_page, replayed_response, wrong_state, refusals, another_address, provider_is_down
        operate(cluster, *steps)


def test_tls(corelog, tmp_path):
    def secure_login(ui):
        ui.open("/")
        sign_in(ui, provider, "ada")
        expect(ui.page.get_by_text("User:ada")).to_be_visible()
        assert [it["secure"] for it in ui.page.context.cookies(ui.api.origin)] == [True]

    tools.run(corelog, "cert", tmp_path / "certs", "--node", "localhost,127.0.0.1")
    with started(corelog, tmp_path, certificates=tmp_path / "certs") as (cluster, provider, _):
        operate(cluster, secure_login, api=Api(cluster.nodes[0].http, scheme="https"), ignore_https_errors=True)


def test_groups(corelog, tmp_path):
    def add_acl(ui):
        ui.open("/acls")
        log_in_as_admin(ui)
        ui.start("Add ACLs")
        ui.screenshot("group-acl-form")
        ui.fill({"Principal": "Group:billing", "Resource name": "invoices"})
        ui.dialog.get_by_label("read", exact=True).check()
        assert "Group:billing" in ui.run_command()
        ui.finish("Add")
        expect(ui.column("ACLs", "Principal")).to_have_text(["Group:billing"])
        expect(ui.main).not_to_contain_text("cannot match")
        ui.screenshot("group-acl")
        log_out(ui)

    def member(ui):
        ui.open("/topics")
        sign_in(ui, provider, "ada")
        expect(ui.column("Topics", "Topic")).to_have_text(["invoices"])
        ui.open("/topics/invoices/records")
        expect(ui.column("Records", "Value")).to_have_text(["one of the invoices"])
        log_out(ui)

    def non_members(ui):
        # The node still has the connections of ada's last login.
        provider.change(accounts=ACCOUNTS | {"ada": []})
        for account in "ada", "bob":
            sign_in(ui, provider, account)
            expect(ui.main.get_by_role("alert").first).to_contain_text("Permission denied")
            ui.screenshot("oidc-non-member")
            log_out(ui)
        ui.forget_failed_requests()

    def too_many_groups(ui):
        with ui.failing_request(401, CALLBACK):
            sign_in(ui, provider, "eve")
        expect_failure(ui, "too many groups", "too-many-groups")
        wait_until("the reason in the audit log", lambda: re.search("OAUTHBEARER.*groups", cluster.nodes[0].printed()))

    client = tmp_path / "client.properties"
    client.write_text("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
                      f'sasl.jaas.config=ScramLoginModule required username="admin" password="{PASSWORD}";\n')
    with started(corelog, tmp_path, "--set sasl.oauthbearer.groups.claim.name=groups") as (cluster, provider, _):
        steps = add_acl, member, non_members, too_many_groups
        operate(cluster, *steps, environment={"CORELOG_COMMAND_CONFIG": str(client)})
