package envoy

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	envoyv1 "countersign.io/countersign/api/envoy/v1"
)

// rawHeaders encodes lines of the form name:value as Envoy does with encode_raw_headers.
func rawHeaders(lines ...string) []byte {
	m := new(envoyv1.HeaderMap)
	for _, line := range lines {
		name, value, _ := strings.Cut(line[1:], ":")
		m.Headers = append(m.Headers, &envoyv1.HeaderValue{Key: []byte(line[:1] + name), RawValue: []byte(value)})
	}
	wire, _ := proto.MarshalOptions{}.MarshalAppend([]byte{}, m)
	return wire
}

func FuzzHeaderMap(f *testing.F) {
	whole := rawHeaders(":path:/orders/\xff", "accept:a", "accept:b", "empty:")
	for n := range len(whole) + 1 {
		f.Add(whole[:n])
	}
	f.Add([]byte("\x0a\x09\x0a\x01k\x12\x01v\x1a\x01r")) // value and raw_value
	f.Add([]byte("\x0a\x08\x0a\x01a\x0a\x01b\x22\x00"))  // the key twice, and an unknown field
	f.Add([]byte("\x08\x01\x12\x00\x0a\x02\x08\x01"))    // known numbers of another type
	f.Add([]byte("\x0a\x02\x0a\x05"))                    // a key that runs past its line
	f.Add([]byte("\x82\x80\x80\x80\x10\x00"))            // a number that is too large
	f.Fuzz(func(t *testing.T, wire []byte) {
		var m envoyv1.HeaderMap
		wantErr := proto.Unmarshal(wire, &m)
		got, err := appendLines(nil, &envoyv1.AttributeContext_HttpRequest{HeaderMap: append([]byte{}, wire...)})
		if (err != nil) != (wantErr != nil) {
			t.Fatalf("error %v, but the generated code has %v", err, wantErr)
		}
		want, _ := appendLines(nil, &envoyv1.AttributeContext_HttpRequest{Headers: m.Headers})
		if err == nil && !slices.Equal(got, want) {
			t.Errorf("lines %q, but the generated code has %q", got, want)
		}
	})
}
