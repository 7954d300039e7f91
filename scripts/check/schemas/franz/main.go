// franz-go's registry client, as a program for clients.py. It also compiles Protobuf schemas for the other clients.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"time"

	"github.com/bufbuild/protocompile"
	"github.com/hamba/avro/v2"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

// A schema with its one reference.
type schema struct {
	Type          sr.SchemaType
	Text          string
	ReferenceName string
	ReferenceText string
}

type message struct {
	Value   []byte            `json:"value"`
	Headers map[string][]byte `json:"headers"`
}

type request struct {
	Action   string
	URL      string
	Topic    string
	Schema   schema
	Record   json.RawMessage
	Messages []message
}

var (
	ctx    = context.Background()
	header sr.ConfluentHeader
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func (s schema) avro() avro.Schema {
	names := &avro.SchemaCache{}
	must(avro.ParseWithCache(s.ReferenceText, "", names))
	return must(avro.ParseWithCache(s.Text, "", names))
}

func (s schema) protobuf() protoreflect.FileDescriptor {
	files := map[string]string{"shop/order.proto": s.Text, s.ReferenceName: s.ReferenceText}
	sources := &protocompile.SourceResolver{Accessor: protocompile.SourceAccessorFromMap(files)}
	compiler := protocompile.Compiler{Resolver: protocompile.WithStandardImports(sources)}
	return must(compiler.Compile(ctx, "shop/order.proto"))[0]
}

// Returns the FileDescriptorSet of a Protobuf schema and its imports.
func compile(s schema) []byte {
	file := s.protobuf()
	set := &descriptorpb.FileDescriptorSet{}
	for index := range file.Imports().Len() {
		set.File = append(set.File, protodesc.ToFileDescriptorProto(file.Imports().Get(index)))
	}
	set.File = append(set.File, protodesc.ToFileDescriptorProto(file))
	return must(proto.Marshal(set))
}

func write(client *sr.Client, r request) message {
	s := r.Schema
	referenced := must(client.CreateSchema(ctx, s.ReferenceName, sr.Schema{Type: s.Type, Schema: s.ReferenceText}))
	references := []sr.SchemaReference{{Name: s.ReferenceName, Subject: s.ReferenceName, Version: referenced.Version}}
	order := sr.Schema{Type: s.Type, Schema: s.Text, References: references}
	id := must(client.CreateSchema(ctx, r.Topic+"-value", order)).ID

	data := []byte(r.Record)
	var indexes []int
	switch s.Type {
	case sr.TypeAvro:
		var record map[string]any
		check(json.Unmarshal(r.Record, &record))
		record["id"] = int(record["id"].(float64))
		data = must(avro.Marshal(s.avro(), record))
	case sr.TypeProtobuf:
		descriptor := s.protobuf().Messages().ByName("Order")
		record := dynamicpb.NewMessage(descriptor)
		check(protojson.Unmarshal(r.Record, record))
		data = must(proto.Marshal(record))
		indexes = []int{descriptor.Index()}
	}
	frame := must(header.AppendEncode(nil, id, indexes))
	return message{Value: append(frame, data...), Headers: map[string][]byte{}}
}

// Decodes a value with the text that the registry returns. For Protobuf, other clients registered a descriptor.
func read(client *sr.Client, value []byte) json.RawMessage {
	id, data, err := header.DecodeID(value)
	check(err)
	order := must(client.SchemaByID(ctx, id))
	reference := order.References[0]
	referenced := must(client.SchemaByVersion(ctx, reference.Subject, reference.Version))
	s := schema{order.Type, order.Schema, reference.Name, referenced.Schema.Schema}

	switch s.Type {
	case sr.TypeAvro:
		var record map[string]any
		check(avro.Unmarshal(s.avro(), data, &record))
		return must(json.Marshal(record))
	case sr.TypeProtobuf:
		indexes, data, err := header.DecodeIndex(data, 1)
		check(err)
		record := dynamicpb.NewMessage(s.protobuf().Messages().Get(indexes[0]))
		check(proto.Unmarshal(data, record))
		return must(protojson.Marshal(record))
	}
	return data
}

func answer(r request) (reply map[string]any) {
	defer func() {
		if cause := recover(); cause != nil {
			reply = map[string]any{"error": fmt.Sprint(cause)}
			var refusal *sr.ResponseError
			if err, ok := cause.(error); ok && errors.As(err, &refusal) {
				reply["status"] = refusal.StatusCode
			}
		}
	}()
	if r.Action == "compile" {
		return map[string]any{"result": compile(r.Schema)}
	}
	client := must(sr.NewClient(sr.URLs(r.URL), sr.HTTPClient(&http.Client{Timeout: time.Minute})))
	if r.Action == "write" {
		return map[string]any{"result": write(client, r)}
	}
	var records []json.RawMessage
	for _, message := range r.Messages {
		records = append(records, read(client, message.Value))
	}
	return map[string]any{"result": records}
}

func main() {
	input := json.NewDecoder(os.Stdin)
	for input.More() {
		var r request
		check(input.Decode(&r))
		check(json.NewEncoder(os.Stdout).Encode(answer(r)))
	}
}
