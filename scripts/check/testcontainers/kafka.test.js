// Drives the image with Testcontainers for Node.js. test_docker.py provides the engine, ca.pem and node.p12.
const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { test } = require("node:test");
const { KafkaContainer } = require("@testcontainers/kafka");
const { Kafka, logLevel } = require("kafkajs");

async function assertServes(settings) {
  const client = new Kafka({ ...settings, logLevel: logLevel.NOTHING });
  const producer = client.producer();
  const consumer = client.consumer({ groupId: "billing" });
  try {
    await producer.connect();
    await producer.send({ topic: "orders", messages: [{ value: "one" }] });
    await consumer.connect();
    await consumer.subscribe({ topic: "orders", fromBeginning: true });
    const { message } = await new Promise((resolve, reject) => consumer.run({ eachMessage: resolve }).catch(reject));
    assert.equal(message.value.toString(), "one");
  } finally {
    await Promise.all([producer.disconnect(), consumer.disconnect()]);
  }
}

test("a record reaches a group", async (t) => {
  const kafka = await new KafkaContainer("corelog:8.0.0").withEnvironment({ CORELOG_INSECURE: "true" }).start();
  const brokers = [`${kafka.getHost()}:${kafka.getMappedPort(9093)}`];
  t.after(() => kafka.stop());
  await assertServes({ brokers });
});

test("the user of withSaslSslListener logs in", async (t) => {
  const kafka = await new KafkaContainer("corelog:8.0.0")
    .withEnvironment({ CORELOG_INSECURE: "true" })
    .withSaslSslListener({
      port: 9096,
      sasl: { mechanism: "SCRAM-SHA-512", user: { name: "app", password: "app-secret" } },
      keystore: { content: readFileSync("node.p12"), passphrase: "secret" },
    })
    .start();
  t.after(() => kafka.stop());
  await assertServes({
    brokers: [`${kafka.getHost()}:${kafka.getMappedPort(9096)}`],
    ssl: { ca: [readFileSync("ca.pem")] },
    sasl: { mechanism: "scram-sha-512", username: "app", password: "app-secret" },
  });
});

test("the start needs CORELOG_INSECURE", async () => {
  let log = "";
  const kafka = new KafkaContainer("corelog:8.0.0")
    .withStartupTimeout(15_000)
    .withLogConsumer((stream) => stream.on("data", (text) => (log += text)));
  await assert.rejects(kafka.start());
  assert.match(log, /--insecure/);
});
