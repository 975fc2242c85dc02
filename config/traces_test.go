package config

import (
	"strings"
	"testing"
)

func TestTraces(t *testing.T) {
	for settings, want := range map[string]string{
		`{}`: "",
		`{endpoint: "https://c:4318/otlp", sample_ratio: 0, ca_file: /ca, headers_file: /h}`: "",
		`{endpoint: "c:4317"}`:                "expected the URL",
		`{endpoint: "https://u:hunter2@c"}`:   "headers_file",
		`{endpoint: "https://c?key=hunter2"}`: "headers_file",
		`{endpoint: "http://c", ca_file: /c}`: "Use an https URL",
		`{sample_ratio: 1.5}`:                 "from 0 to 1",
		`{sample_ratio: NaN}`:                 "from 0 to 1",
		`{headers_file: h}`:                   "absolute",
	} {
		_, server := ParseServer("s",
			[]byte("version: 1\ntrust_domain: example.org\nname: a\nadvertise: a:1\ntraces: "+settings))
		_, agent := ParseAgent("a", []byte("version: 1\nattest: {join_token_file: /j}\ntraces: "+settings))
		for _, err := range []error{server, agent} {
			if (err == nil) != (want == "") ||
				err != nil && (!strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2")) {
				t.Errorf("%s: got %v, want %q", settings, err, want)
			}
		}
	}
}
