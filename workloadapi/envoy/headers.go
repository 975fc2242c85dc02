package envoy

import (
	"errors"

	"google.golang.org/protobuf/encoding/protowire"

	envoyv1 "countersign.io/countersign/api/envoy/v1"
)

// The fields of HeaderMap and HeaderValue.
const (
	fieldHeaders  = 1
	fieldKey      = 1
	fieldValue    = 2
	fieldRawValue = 3
)

var errHeaderMap = errors.New("the check's header_map is malformed")

// headerLine is a header as Envoy names it. Its strings may be parts of one that holds all headers: clone what is kept.
type headerLine struct{ key, value string }

// appendLines appends the request's headers. It decodes header_map itself, with one allocation where the generated code
// makes three for each line.
func appendLines(lines []headerLine, h *envoyv1.AttributeContext_HttpRequest) ([]headerLine, error) {
	if h.HeaderMap == nil {
		for _, line := range h.Headers {
			lines = append(lines, lineOf(string(line.Key), string(line.Value), string(line.RawValue)))
		}
		return lines, nil
	}
	all := fields{wire: h.HeaderMap, text: string(h.HeaderMap)}
	for all.next() {
		if all.number != fieldHeaders {
			continue
		}
		var parts [fieldRawValue + 1]string
		line := all.content()
		for line.next() {
			if line.number <= fieldRawValue {
				parts[line.number] = line.content().text
			}
		}
		if line.malformed {
			return nil, errHeaderMap
		}
		lines = append(lines, lineOf(parts[fieldKey], parts[fieldValue], parts[fieldRawValue]))
	}
	if all.malformed {
		return nil, errHeaderMap
	}
	return lines, nil
}

func lineOf(key, value, raw string) headerLine {
	if value == "" {
		value = raw
	}
	return headerLine{key, value}
}

// fields walks the length-delimited fields of a message, and skips the others.
type fields struct {
	wire []byte
	text string // the same bytes

	number     protowire.Number
	start, end int // of the current field's content
	malformed  bool
}

func (f *fields) next() bool {
	for f.end < len(f.wire) && !f.malformed {
		number, kind, n := protowire.ConsumeField(f.wire[f.end:])
		if f.malformed = n < 0 || !number.IsValid(); f.malformed {
			break
		}
		field := f.wire[f.end : f.end+n]
		if f.end += n; kind == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(field)
			content, _ := protowire.ConsumeBytes(field[tag:])
			f.number, f.start = number, f.end-len(content)
			return true
		}
	}
	return false
}

func (f *fields) content() fields {
	return fields{wire: f.wire[f.start:f.end], text: f.text[f.start:f.end]}
}
