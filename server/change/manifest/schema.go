package manifest

import (
	"encoding/json"
	"reflect"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/rulefile"
)

type object = map[string]any

// Schema returns a JSON Schema (draft 7, which editors support) of one document. It describes the usual spelling of
// each value; the commands accept some more.
func Schema() ([]byte, error) {
	text := object{"type": "string"}
	lists := object{
		"$schema": text,
		"delete":  described(oneOrMany(text, 0), "The IDs of intentions to delete."),
	}
	definitions := object{}
	for _, k := range Kinds() {
		definitions[k.Name] = k.schema()
		lists[k.Name] = object{"type": []string{"array", "null"}, "items": object{"$ref": "#/definitions/" + k.Name}}
	}
	rule := object{"$ref": "#/definitions/" + intentions.Name}
	return json.MarshalIndent(object{
		"$schema": "http://json-schema.org/draft-07/schema#", "title": "Countersign configuration",
		"definitions": definitions,
		"anyOf":       []any{closed(lists), rule, object{"type": "array", "items": rule}},
	}, "", "  ")
}

func (k *Kind) schema() object {
	s := schemaOf(k.fields, k.defaults)
	properties := s["properties"].(object)
	properties["accept"] = described(oneOrMany(object{"enum": rulefile.WarningNames()}, 0),
		"The names of this record's warnings that do not stop --strict.")
	if k == &intentions {
		properties["revision"] = described(object{"type": "integer"}, "The intention must still exist at this "+
			"revision.")
		properties["created_at"] = described(object{}, "It is ignored.")
	}
	return s
}

func schemaOf(fields []field, record any) object {
	properties, required := object{}, []string{}
	for _, f := range fields {
		properties[f.name] = described(f.schema(fieldOf(record, f.name).Type()), f.doc)
		if f.required {
			required = append(required, f.name)
		}
	}
	s := closed(properties)
	s["required"] = required
	return s
}

func (f field) schema(t reflect.Type) object {
	text := object{"type": "string", "minLength": 1}
	switch {
	case t == reflect.TypeFor[time.Time]():
		return object{"type": "string", "format": "date-time"}
	case t == reflect.TypeFor[[]byte]():
		return text
	case t == reflect.TypeFor[identity.HTTPMatch]():
		header := closed(object{"name": text, "value": text})
		match := closed(object{"method": text, "path": text, "headers": oneOrMany(header, 1)})
		return object{"anyOf": []any{text, match}}
	case f.fields != nil:
		return schemaOf(f.fields, reflect.New(t.Elem()).Interface())
	case t.Kind() == reflect.Int, t.Kind() == reflect.Uint32:
		return object{"type": "integer", "minimum": 0}
	case t.Kind() == reflect.Bool:
		return object{"type": "boolean"}
	case t.Kind() == reflect.Uint16:
		return object{"type": "integer", "minimum": 1, "maximum": 65535}
	case t.Kind() == reflect.Slice && f.narrows:
		return oneOrMany(f.schema(t.Elem()), 1)
	case t.Kind() == reflect.Slice:
		return oneOrMany(f.schema(t.Elem()), 0)
	case f.choices != nil:
		return object{"enum": f.choices}
	}
	return text
}

func closed(properties object) object {
	return object{"type": "object", "properties": properties, "additionalProperties": false}
}

func oneOrMany(item object, least int) object {
	return object{"anyOf": []any{object{"type": "array", "items": item, "minItems": least}, item}}
}

func described(s object, doc string) object {
	s["description"] = doc
	return s
}
