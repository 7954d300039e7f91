use clap::Parser;

use super::*;
use crate::cli::Cli;
use crate::config::Settings;
use crate::config::volumes::tests::Root;

fn parse(variables: &str) -> Vec<(OsString, OsString)> {
    let pairs = variables.split_whitespace().map(|it| it.split_once('=').unwrap_or((it, "hunter2")));
    pairs.map(|(name, value)| (name.into(), value.into())).collect()
}

/// Builds the settings of a container. A variable without a value stands for one with a secret.
fn start(root: &Root, variables: &str) -> Result<Settings, String> {
    let serve = Cli::parse_from(["corelog", "--insecure", "--kafka-image", root.path("").to_str().unwrap()]).serve;
    serve.with_environment(parse(variables))?.settings(None)
}

const SASL: &str = "KAFKA_CFG_LISTENERS=SASL_PLAINTEXT://127.0.0.1:9092";

#[test]
fn variables_become_settings_but_never_flags() {
    let variables = [
        ("CLUSTER_ID", "orders"),
        ("KAFKA_LISTENER_NAME_SASL__SSL_SCRAM___SHA___256_SASL_JAAS_CONFIG", "a=é"),
        ("KAFKA_CFG_LISTENER_NAME_SASL_SSL_SSL_CLIENT_AUTH", "required"),
        ("KAFKA_SSL_PRINCIPAL_MAPPING_RULES", r"RULE:^CN=(\\w+)$/$1/"),
        ("KAFKA_SSL_KEYSTORE_KEY", "one\ntwo"),
        ("KAFKA_ADVERTISED_LISTENERS", "A://a:1,B://[::1]:2"),
        ("KAFKA_CONFIG_PROVIDERS_ENV_CLASS", "Env"),
        ("KAFKA_LOG4J_ROOT_LOGLEVEL", "FATAL"),
        ("KAFKA_INSECURE", "true"),
        ("KAFKA_CFG_INSECURE", "true"),
        ("KAFKA_HEAP_OPTS", "-Xmx1G"),
        ("KAFKA_OPTS", "-Da=b"),
        ("KAFKA_PORT", "tcp://10.0.0.1:9092"),
    ];
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    let read = ContainerSettings::read(Path::new("/no/such/root"), &variables, false).unwrap();
    let expected = [
        ("advertised.listeners", "A://a:1,B://[::1]:2"),
        ("cluster-id", "orders"),
        ("config.providers.env.class", "Env"),
        ("listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config", "a=é"),
        ("listener.name.sasl_ssl.ssl.client.auth", "required"),
        ("listeners", "A://:1,B://:2"),
        ("log-level", "error"),
        ("ssl.keystore.key", "one\ntwo"),
        ("ssl.principal.mapping.rules", r"RULE:^CN=(\w+)$/$1/"),
    ];
    assert_eq!(read.settings, expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
    assert_eq!(read.ignored, ["KAFKA_CFG_INSECURE", "KAFKA_HEAP_OPTS", "KAFKA_INSECURE"]);
}

/// Regression test: this node served plaintext without an authorizer, as a cluster of its own.
#[test]
fn the_settings_of_bitnami_take_effect() {
    let variables = "KAFKA_CFG_LISTENERS=CLIENT://:9092,CONTROLLER://:9093 KAFKA_CFG_LOG_RETENTION_HOURS=-1 \
         KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP=CLIENT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT \
         KAFKA_CFG_AUTHORIZER_CLASS_NAME=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let root = Root::new("bitnami");
    for quorum in [
        "KAFKA_CFG_CONTROLLER_QUORUM_VOTERS=0@kafka-0:9093,1@kafka-1:9093,2@kafka-2:9093",
        "KAFKA_CFG_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS=192.0.2.1:9093 \
         KAFKA_INITIAL_CONTROLLERS=0@kafka-0:9093:a,1@kafka-1:9093:b,2@kafka-2:9093:c",
    ] {
        let settings = start(&root, &format!("{variables} {quorum}")).unwrap();
        assert_eq!(Vec::from_iter(settings.listeners.iter().map(|it| it.protocol)), [Protocol::SaslPlaintext]);
        assert_eq!(settings.cluster.unwrap().controllers.len(), 3);
        assert!(settings.broker_configs.contains_key("authorizer.class.name"));
        assert_eq!(settings.broker_configs["log.retention.hours"], "-1");
        assert!(settings.initial_records.is_empty(), "there is no default user");
    }
    for name in ["CLUSTER_ID", "KAFKA_CLUSTER_ID", "KAFKA_KRAFT_CLUSTER_ID", "KAFKA_CFG_CLUSTER_ID"] {
        assert_eq!(start(&root, &format!("{name}=orders")).unwrap().cluster_id.unwrap().id(), "orders");
    }
}

#[test]
fn a_variable_for_a_missing_protection_is_refused() {
    let root = Root::new("protection");
    let authorizer = "KAFKA_AUTHORIZER_CLASS_NAME=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let tls = "KAFKA_LISTENERS=SSL://127.0.0.1:9092";
    for (variable, reason, remedy) in [
        ("KAFKA_SECURITY_PROTOCOL=SASL_PLAINTEXT", "uses SASL", SASL),
        ("KAFKA_SECURITY_INTER_BROKER_PROTOCOL=SSL", "uses TLS", tls),
        ("KAFKA_CFG_SASL_ENABLED_MECHANISMS=PLAIN", "uses SASL", SASL),
        ("KAFKA_SASL_JAAS_CONFIG", "uses SASL", SASL),
        ("KAFKA_SSL_CLIENT_AUTH=required", "uses TLS", tls),
        ("KAFKA_SUPER_USERS=User:ada", "without an authorizer", authorizer),
        ("KAFKA_ALLOW_EVERYONE_IF_NO_ACL_FOUND=false", "without an authorizer", authorizer),
    ] {
        let error = start(&root, variable).unwrap_err();
        assert!(error.contains(reason) && !error.contains("hunter2"), "{variable}: {error}");
        start(&root, &format!("{variable} {remedy}")).unwrap();
    }
    let harmless = "KAFKA_SECURITY_PROTOCOL=PLAINTEXT KAFKA_SASL_ENABLED_MECHANISMS= KAFKA_SSL_CLIENT_AUTH=none \
         KAFKA_ALLOW_EVERYONE_IF_NO_ACL_FOUND=true";
    start(&root, harmless).unwrap();
}

#[test]
fn mounted_files_take_effect() {
    for dir in
        ["mnt/shared/config", "bitnami/kafka/config", "opt/bitnami/kafka/config", "etc/kafka", "opt/kafka/config"]
    {
        let root = Root::new("mounted");
        root.write(&format!("{dir}/server.properties"), "num.partitions=7");
        assert_eq!(start(&root, "").unwrap().broker_configs["num.partitions"], "7");
        root.write("etc/kafka/kraft/server.properties", "num.partitions=8");
        assert!(start(&root, "").unwrap_err().contains("are mounted"));
    }
    let root = Root::new("mounted");
    root.write("passwords", "a\"b\n");
    let variables =
        format!("{SASL} KAFKA_CLIENT_USERS=ada KAFKA_CLIENT_PASSWORDS_FILE={}", root.path("passwords").display());
    let plain = "listener.name.sasl_plaintext.plain.sasl.jaas.config";
    let settings = start(&root, &variables).unwrap();
    assert_eq!(jaas::LoginModule::parse(&settings.broker_configs[plain]).unwrap().options["user_ada"], "a\"b");
    assert_eq!(settings.initial_records.len(), 2);
    assert!(start(&root, &format!("{variables} KAFKA_CLIENT_PASSWORDS")).unwrap_err().contains("different values"));

    root.write("bitnami/kafka/config/kafka_jaas.conf", "");
    let settings = start(&root, &variables).unwrap();
    assert_eq!(settings.security.jaas_file, Some(root.path("bitnami/kafka/config/kafka_jaas.conf")));
    assert!(!settings.broker_configs.contains_key(plain));

    root.write("bitnami/kafka/config/certs/kafka.keystore.jks", "");
    let variables = "KAFKA_LISTENERS=SSL://127.0.0.1:1 KAFKA_CERTIFICATE_PASSWORD KAFKA_TLS_SSL_CLIENT_AUTH=requested";
    let configs = start(&root, variables).unwrap().broker_configs;
    assert!(configs["ssl.keystore.location"].ends_with("kafka.keystore.jks"));
    let names = ["ssl.keystore.password", "ssl.client.auth", "listener.name.ssl.ssl.client.auth"];
    assert_eq!(names.map(|name| configs[name].as_str()), ["hunter2", "required", "requested"]);
}

/// Regression test: Kafka's stock file replaced the listeners of the file that the user had chosen.
#[test]
fn the_neighbors_of_a_chosen_properties_file_are_not_read() {
    let root = Root::new("chosen");
    root.write("opt/kafka/config/server.properties", "listeners=PLAINTEXT://127.0.0.1:9092");
    let variables = format!(
        "CORELOG_KAFKA_IMAGE={} CORELOG_CONFIG={}",
        root.path("").display(),
        root.path("opt/kafka/config/broker.properties").display()
    );
    let serve = Cli::parse_from(["corelog"]).serve.with_environment(parse(&variables)).unwrap();
    let settings = serve.settings(Some("listeners=SASL_PLAINTEXT://127.0.0.1:9092")).unwrap();
    assert_eq!(settings.listeners[0].protocol, Protocol::SaslPlaintext);
}

#[test]
fn a_critical_variable_without_effect_is_refused_with_its_remedy() {
    let root = Root::new("critical");
    for (variables, words) in [
        // A known setting, misspelled or behind a prefix.
        ("KAFKA_CFG_LISTNERS", "Use KAFKA_LISTENERS,"),
        ("KAFKA_SUPER_USER", "Use KAFKA_SUPER_USERS,"),
        ("KAFKA_LOGS_DIRS", "Use KAFKA_LOG_DIRS,"),
        ("KAFKA_RETENTION_MS", "Did you mean log.retention.ms?"),
        ("KAFKA_LOG_RETENTION_HOUR", "Use KAFKA_LOG_RETENTION_HOURS,"),
        ("KAFKA_SERVER_AUTHORIZER_CLASS_NAME", "Use KAFKA_AUTHORIZER_CLASS_NAME,"),
        ("KAFKA_CFG_CFG_CONTROLLER_QUORUM_VOTERS", "Use KAFKA_CONTROLLER_QUORUM_VOTERS,"),
        ("KAFKA_LISTENER_NAME_MY_HOST_SSL_CLIENT_AUTH", "would have no effect"),
        ("KAKFA_AUTHORIZER_CLASS_NAME", "Use KAFKA_AUTHORIZER_CLASS_NAME,"),
        ("CONFLUENT_SSL_CLIENT_AUTH", "Use KAFKA_SSL_CLIENT_AUTH,"),
        ("ADVERTISED_LISTENERS", "Use KAFKA_ADVERTISED_LISTENERS,"),
        ("CFG_CONTROLLER_QUORUM_VOTERS", "Use KAFKA_CONTROLLER_QUORUM_VOTERS,"),
        ("BITNAMI_PROCESS_ROLES", "Use KAFKA_PROCESS_ROLES,"),
        ("kafka_cfg_listeners", "Use KAFKA_LISTENERS,"),
        ("authorizer.class.name", "Use KAFKA_AUTHORIZER_CLASS_NAME,"),
        // Corelog's flags.
        ("KAFKA_DATA___DIR", "Use CORELOG_DATA_DIR,"),
        ("KAFKA_CONTROLLERS", "Use CORELOG_CONTROLLERS,"),
        ("CORELOG_DATADIR", "Use CORELOG_DATA_DIR,"),
        ("corelog_tls_cert", "Use CORELOG_TLS_CERT,"),
        ("CORELOG_CONFG", "Use CORELOG_CONFIG,"),
        ("CORELOG_AUTHORIZER_CLASS_NAME", "Use CORELOG_SET=authorizer.class.name=VALUE,"),
        ("CORELOG_AUTH", "configuration reference"),
        // The variables of other images.
        ("KAFKA_ADVERTISED_HOST_NAME", "Use KAFKA_ADVERTISED_LISTENERS,"),
        ("KAFKA_CONFLUENT_TIER_ENABLE", "configuration reference"),
        ("KAFKA_NODE_ID_COMMAND", "runs no commands"),
        ("BROKER_ID_COMMAND", "runs no commands"),
        ("RP_BOOTSTRAP_USER", "would have no effect"),
        ("ZOOKEEPER_CONNECT", "would have no effect"),
        ("NODE_ROLE", "would have no effect"),
        ("KAFKA_ZOOKEEPER_CONECT", "would have no effect"),
        ("KAFKA_CFG_ZOOKEEPER_CONNECT", "implies a cluster"),
        ("EXTRA_ARGS=-Djava.security.auth.login.config=/jaas.conf", "move that option to KAFKA_OPTS"),
        // Credentials without a listener for them, or without a password.
        ("KAFKA_CLIENT_USERS=ada KAFKA_CLIENT_PASSWORDS", "no client listener uses SASL"),
        ("KAFKA_CONTROLLER_PASSWORD", "no client listener uses SASL"),
        ("KAFKA_TLS_CLIENT_AUTH=required", "no client listener uses TLS"),
        ("KAFKA_SSL_KEY_CREDENTIALS", "no client listener uses TLS"),
        ("KAFKA_LISTENERS=SSL://127.0.0.1:1 KAFKA_TLS_OTHER_CLIENT_AUTH=required", "uses TLS under that name"),
        (&format!("{SASL} KAFKA_CLIENT_USERS=ada"), "one password for each user"),
        // Two spellings.
        ("KAFKA_SUPER_USERS=User:a KAFKA_CFG_SUPER_USERS", "give different values"),
        ("KAFKA_SUPER_USERS=User:a KAFKA_super_users", "give different values"),
        ("KAFKA_LISTENERS=SSL://a:1 KAFKA_SSL_CLIENT_AUTH=none KAFKA_TLS_CLIENT_AUTH", "give different values"),
        ("KAFKA_LISTENERS=SSL://a:1 KAFKA_SSL_KEYSTORE_LOCATION KAFKA_SSL_KEYSTORE_FILENAME", "give different values"),
        ("KAFKA_CONTROLLER_QUORUM_VOTERS=1@a:1 KAFKA_INITIAL_CONTROLLERS=1@a:1:x,2@b:1:y", "lists other nodes"),
        ("CLUSTER_ID=a KAFKA_KRAFT_CLUSTER_ID", "give different values"),
    ] {
        let error = start(&root, variables).expect_err(variables);
        assert!(error.contains(words) && !error.contains("hunter2"), "{variables}: {error}");
    }
    let serve = || Cli::parse_from(["corelog", "--kafka-image", "/no/such/root"]).serve;
    let error = serve().with_environment(parse(SASL)).unwrap().settings(Some("listen = '127.0.0.1:1'")).unwrap_err();
    assert!(error.contains("the configuration file sets listen"), "{error}");
    for name in [
        "cfg.listeners",
        "kafka.authorizer.class.name",
        "super.user",
        "controler.quorum.voters",
        "log.retention.hour",
        "data_dir",
    ] {
        root.write("mnt/shared/config/server.properties", &format!("{name}=1"));
        assert!(start(&root, "").expect_err(name).contains("would have no effect, but looks like"), "{name}");
    }
}

#[test]
fn harmless_variables_do_not_prevent_a_start() {
    let variables = "KAFKA_PORT=tcp://10.0.0.1:9092 KAFKA_SERVICE_HOST KAFKA_CONTROLLER_SERVICE_PORT_TLS \
         KAFKA_CONTROLLER_PORT=tcp://10.0.0.1:9093 KAFKA_CONTROLLER_PORT_9093_TCP_ADDR KAFKA_AUTH_PORT_53_UDP_PROTO \
         CORELOG_CONTROLLERS_SERVICE_HOST CORELOG_DATA_PORT=tcp://10.0.0.1:1 KAFKA_ZOOKEEPER_SERVICE_HOST \
         CORELOG_BOOTSTRAP_SERVER CORELOG_COMMAND_CONFIG CORELOG_CONTEXT CORELOG_IMAGE \
         ALLOW_PLAINTEXT_LISTENER BITNAMI_DEBUG KAFKA_ENABLE_KRAFT KAFKA_CLIENT_LISTENER_NAME KAFKA_TLS_TYPE=JKS \
         KAFKA_ZOOKEEPER_PROTOCOL KAFKA_CFG_MAX_REQUEST_SIZE KAFKA_JMX_HOSTNAME KAFKA_LOG4J_LOGGERS \
         KAFKA_CREATE_TOPICS KAFKA_KRAFT_BOOTSTRAP_SCRAM_USERS \
         KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:1 KAFKA_ADVERTISED_HOST_NAME KAFKA_CFG_ADVERTISED_PORT \
         CONFLUENT_SUPPORT_METRICS_ENABLE CONFLUENT_METRICS_REPORTER_SASL_JAAS_CONFIG KAFKA_REST_BOOTSTRAP_SERVERS \
         KAFKA_CONFLUENT_LICENSE_TOPIC_REPLICATION_FACTOR \
         KAFKA_CONFLUENT_CLUSTER_LINK_METADATA_TOPIC_REPLICATION_FACTOR \
         KAFKA_CONFLUENT_CLUSTER_LINK_METADATA_TOPIC_MIN_ISR KAFKA_CONFLUENT_HTTP_SERVER_LISTENERS \
         KAFKA_CONFLUENT_SECURITY_EVENT_LOGGER_EXPORTER_KAFKA_TOPIC_REPLICAS SPRING_KAFKA_PROPERTIES_SASL_JAAS_CONFIG \
         KAFKA_LOG_CLEANUP_POLICY=delete KAFKA_CFG_LOG_CLEANUP_POLICY=delete KAFKA_NUM_PARTITIONS=2 \
         KAFKA_CFG_NUM_PARTITIONS= KAFKA_ADMIN_USER= USER LOG_DIR NODE_ID SSL_CERT_FILE AWS_SECRET_ACCESS_KEY \
         SCHEMA_REGISTRY_LISTENERS SUPER_USERS KAFKA_SUPER_USERS=${env:KAFKA_ADMIN_USERS};${env:CORELOG_USERS} \
         KAFKA_ADMIN_USERS CORELOG_USERS CORELOG_SET=super.users=User:a \
         KAFKA_AUTHORIZER_CLASS_NAME=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    assert_eq!(start(&Root::new("harmless"), variables).unwrap().broker_configs["num.partitions"], "2");

    let outside =
        Cli::parse_from(["corelog"]).serve.with_environment(parse("KAFKA_PASSWORD kafka_listeners LISTENERS"));
    outside.unwrap().settings(None).unwrap();
}

#[test]
fn every_default_of_kafka_is_accepted_as_a_variable() {
    let file = properties::parse(include_str!("../../../tests/fixtures/kafka-configs/all-defaults.properties"));
    let variable = |(name, value): (String, String)| {
        (format!("KAFKA_CFG_{}", name.replace('.', "_").to_uppercase()).into(), value.replace("{id}", "1").into())
    };
    let serve = Cli::parse_from(["corelog", "--insecure", "--kafka-image", "/no/such/root"]).serve;
    serve.with_environment(file.unwrap().into_iter().map(variable)).unwrap().settings(None).unwrap();
}
