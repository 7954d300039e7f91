// The readers with KafkaJS. test_promoted.py describes the arguments and the output.
// KafkaJS reads only in a group. Each reader has a group of its own name, whose committed offset is the start.
const { Kafka, logLevel } = require('kafkajs');

async function read(address, name) {
  const [, topic, , isolation] = name.split('.');
  const logCreator = () => ({ log }) => console.log('error', name, JSON.stringify(log));
  const kafka = new Kafka({ brokers: [address], clientId: name, logLevel: logLevel.ERROR, logCreator });
  const readUncommitted = isolation === 'read_uncommitted';
  const consumer = kafka.consumer({ groupId: name, readUncommitted, maxWaitTimeInMs: 500 });
  consumer.on(consumer.events.CRASH, (event) => console.log('crash', name, String(event.payload.error)));
  await consumer.connect();
  await consumer.subscribe({ topic });
  await consumer.run({
    eachMessage: async ({ message }) => console.log('record', name, message.offset, message.value.toString('hex')),
  });
}

for (const name of process.argv.slice(3)) {
  read(process.argv[2], name).catch((error) => console.log('crash', name, String(error)));
}
