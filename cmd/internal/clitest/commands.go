package clitest

import (
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"countersign.io/countersign/integration/cluster"
)

func capture(_ *testing.T, ts *testscript.TestScript, args []string) {
	value := strings.TrimSpace(ts.ReadFile("stdout"))
	if len(args) > 1 {
		value = jsonValue(ts, args[1])
	}
	if value == "" {
		ts.Fatalf("there is nothing to capture")
	}
	ts.Setenv(args[0], value)
}

func matchJSON(_ *testing.T, ts *testscript.TestScript, args []string) {
	if got := jsonValue(ts, args[0]); !regexp.MustCompile("^(?:" + args[1] + ")$").MatchString(got) {
		ts.Fatalf("%s is %q, want %#q", args[0], got, args[1])
	}
}

// jsonValue returns the value at a path in the last stdout, or an empty string if there is none.
func jsonValue(ts *testscript.TestScript, path string) string {
	var v any
	ts.Check(json.Unmarshal([]byte(ts.ReadFile("stdout")), &v))
	for key := range strings.SplitSeq(path, ".") {
		object, _ := v.(map[string]any)
		array, _ := v.([]any)
		v = object[key]
		if i, err := strconv.Atoi(key); err == nil && i < len(array) {
			v = array[i]
		}
	}
	if v == nil {
		return ""
	}
	return fmt.Sprint(v)
}

func address(_ *testing.T, ts *testscript.TestScript, args []string) {
	for _, name := range args {
		free, err := cluster.FreeAddress()
		ts.Check(err)
		ts.Setenv(name, free)
	}
}

func listen(_ *testing.T, ts *testscript.TestScript, args []string) {
	l, err := net.Listen("unix", ts.MkAbs(args[0]))
	ts.Check(err)
	ts.Defer(func() { l.Close() })
}

func expand(_ *testing.T, ts *testscript.TestScript, args []string) {
	ts.Check(os.WriteFile(args[0], []byte(os.Expand(ts.ReadFile(args[0]), ts.Getenv)), 0o600))
}

func replace(_ *testing.T, ts *testscript.TestScript, args []string) {
	before := ts.ReadFile(args[0])
	after := regexp.MustCompile(args[1]).ReplaceAllString(before, args[2])
	if after == before {
		ts.Fatalf("%s is unchanged", args[0])
	}
	ts.Check(os.WriteFile(args[0], []byte(after), 0o600))
}

func fill(_ *testing.T, ts *testscript.TestScript, args []string) {
	size, err := strconv.Atoi(args[1])
	ts.Check(err)
	ts.Check(os.WriteFile(args[0], []byte(strings.Repeat("x", size)), 0o600))
}

func mode(_ *testing.T, ts *testscript.TestScript, args []string) {
	info, err := os.Stat(args[0])
	ts.Check(err)
	if got := fmt.Sprintf("%o", info.Mode().Perm()); got != args[1] {
		ts.Fatalf("%s has mode %s, want %s", args[0], got, args[1])
	}
}

var longBase64 = regexp.MustCompile(`[A-Za-z0-9+/_-]{40,}={0,2}`)

// holdsKey reports whether text contains a private key, as PEM or as base64 of any encoding that Go can parse.
func holdsKey(text string) bool {
	if strings.Contains(text, "PRIVATE KEY") {
		return true
	}
	for _, b64 := range longBase64.FindAllString(text, -1) {
		b64 = strings.TrimRight(b64, "=")
		for _, enc := range []*base64.Encoding{base64.RawStdEncoding, base64.RawURLEncoding} {
			der, err := enc.DecodeString(b64)
			if err != nil {
				continue
			}
			if _, err := x509.ParsePKCS8PrivateKey(der); err == nil {
				return true
			}
			if _, err := x509.ParseECPrivateKey(der); err == nil {
				return true
			}
			if _, err := x509.ParsePKCS1PrivateKey(der); err == nil {
				return true
			}
		}
	}
	return false
}

// shape replaces the scalars in v, which may change between two calls, with their types.
func shape(v any) any {
	switch v := v.(type) {
	case map[string]any:
		out := map[string]any{}
		for k, x := range v {
			out[k] = shape(x)
		}
		return out
	case []any:
		out := make([]any, len(v))
		for i, x := range v {
			out[i] = shape(x)
		}
		return out
	case int, float64:
		return "number"
	}
	return fmt.Sprintf("%T", v)
}
