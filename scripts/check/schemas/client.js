// Confluent's serializers for JavaScript, as a program for clients.py.
const readline = require("readline");
const { createFileRegistry, fromBinary, fromJson, toJson } = require("@bufbuild/protobuf");
const { FileDescriptorSetSchema } = require("@bufbuild/protobuf/wkt");
// The package's index also loads the SDKs of key management services, which are not installed.
const confluent = (name) => require(`@confluentinc/schemaregistry/dist/${name}`);
const { SchemaRegistryClient } = confluent("schemaregistry-client");
const { HeaderSchemaIdSerializer, SerdeType } = confluent("serde/serde");
const { AvroDeserializer, AvroSerializer } = confluent("serde/avro");
const { JsonDeserializer, JsonSerializer } = confluent("serde/json");
const { ProtobufDeserializer, ProtobufSerializer } = confluent("serde/protobuf");

const decode = (text) => Buffer.from(text, "base64");
const mapValues = (object, change) => Object.fromEntries(Object.entries(object).map(([k, v]) => [k, change(v)]));

// Returns the descriptor that protoc would generate.
function orderDescriptor(schema) {
  return createFileRegistry(fromBinary(FileDescriptorSetSchema, decode(schema.descriptors))).getMessage("shop.Order");
}

async function serialize(client, settings, { topic, schema, record }, headers) {
  if (schema.type === "PROTOBUF") {
    const order = orderDescriptor(schema);
    const serializer = new ProtobufSerializer(client, SerdeType.VALUE, { ...settings, autoRegisterSchemas: true });
    serializer.registry.add(order);
    return serializer.serialize(topic, fromJson(order, record), headers);
  }
  const name = schema.referenceName;
  const schemaType = schema.type;
  const { version } = await client.registerFullResponse(name, { schemaType, schema: schema.referenceText });
  const references = [{ name, subject: name, version }];
  const useSchemaId = await client.register(`${topic}-value`, { schemaType, schema: schema.text, references });
  const Serializer = schemaType === "AVRO" ? AvroSerializer : JsonSerializer;
  const serializer = new Serializer(client, SerdeType.VALUE, { ...settings, useSchemaId, validate: true });
  return serializer.serialize(topic, record, headers);
}

async function write(client, request) {
  const settings = request.useHeader ? { schemaIdSerializer: HeaderSchemaIdSerializer } : {};
  const headers = {};
  const value = await serialize(client, settings, request, headers);
  return { value: value.toString("base64"), headers: mapValues(headers, (data) => data.toString("base64")) };
}

async function read(client, { topic, schema, messages }) {
  const Deserializer = { AVRO: AvroDeserializer, PROTOBUF: ProtobufDeserializer, JSON: JsonDeserializer }[schema.type];
  const deserializer = new Deserializer(client, SerdeType.VALUE, { validate: true });
  const records = [];
  for (const { value, headers } of messages) {
    const record = await deserializer.deserialize(topic, decode(value), mapValues(headers, decode));
    // The deserializer's registry has the descriptor that it has just fetched.
    const descriptor = schema.type === "PROTOBUF" && deserializer.fileRegistry.getMessage(record.$typeName);
    records.push(descriptor ? toJson(descriptor, record) : record);
  }
  return records;
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const request = JSON.parse(line);
    const client = new SchemaRegistryClient({ baseURLs: [request.url] });
    const reply = await { write, read }[request.action](client, request).then(
      (result) => ({ result }),
      (error) => ({ error: error.stack, status: error.status }),
    );
    console.log(JSON.stringify(reply));
  }
}

main();
