package config

import (
	"errors"
	"reflect"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/textfile/textfiletest"
)

// either parses text as an agent's file if it has the key attest, and otherwise as a member's.
func either(text string) (any, error) {
	if strings.Contains(text, "attest:") {
		return ParseAgent("f", []byte(text))
	}
	return ParseServer("f", []byte(text))
}

func TestSpellingsWithOneMeaning(t *testing.T) {
	const s, a = goodServer, "version: 1\nattest: {join_token_file: /j}\n"
	for _, row := range [][2]string{
		{s + "x509_ttl: 1d\njwt_ttl: 60m", s + "x509_ttl: 24h\njwt_ttl: 1h"},
		{s + "cluster: {remove_dead_after: Never}", s + "cluster: {remove_dead_after: -1s}"},
		{s + "audit: {stdout: 'True', file: {max_size: 2MiB}}", s + "audit: {stdout: true, file: {max_size: 2097152}}"},
		{s + "traces: {sample_ratio: 50%}", s + "traces: {sample_ratio: 0.5}"},
		{s + "cluster: {peers: 'a:1, b:2'}", s + "cluster: {peers: ['a:1', 'b:2']}"},
		{s + "cluster:\n  peers:\n  - a:1\n  -\n", s + "cluster: {peers: ['a:1']}"},
		{s + "seal: {old_keys: 'file:/a'}", s + "seal: {old_keys: ['file:/a']}"},
		{s + "log.level: WARNING\nlog: {format: JSON}", s + "log: {level: warn, format: json}"},
		{s + "ca: {jwtAlgorithm: rs256, rotation: Manual}", s + "ca: {jwt_algorithm: RS256, rotation: manual}"},
		{
			s + "admin: {ids: {id: Example.org/Ann, role: Reader}}",
			s + "admin: {ids: [{id: spiffe://example.org/Ann, role: reader}]}",
		},
		{
			s + "seal: {vault: &v {address: 'https://v', token_file: /t}}\n" +
				"ca: {upstream: {vault: {<<: *v, token_file: /u}}}",
			s + "seal: {vault: {address: 'https://v', token_file: /t}}\n" +
				"ca: {upstream: {vault: {address: 'https://v', token_file: /u}}}",
		},
		{"version: '1'\ntrustdomain: spiffe://Example.org\nName: ca-1", s},
		{"---\n" + s + "# caf\xe9\n---\n", s},
		{"{\n\t\"version\": 1,\n\t\"trust_domain\": \"example.org\", \"name\": \"ca-1\"\n}", s},
		{a + "servers: a:1\nkey_type: RSA2048", a + "servers: ['a:1']\nkey_type: rsa-2048"},
		{a + "state_dir: None", a + "state_dir: none"},
	} {
		got, err := either(row[0])
		want, wantErr := either(row[1])
		if err != nil || wantErr != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: %v, %v\n%+v\nwant\n%+v", row[0], err, wantErr, got, want)
		}
	}
}

// An upgrade must not stop a process, or change a value, for a file that the YAML library's own decoder reads.
func TestFilesInUseKeepTheirMeaning(t *testing.T) {
	const s = goodServer
	for _, row := range [][2]string{
		{s + "backup: {keep: 7.5}", s + "backup: {keep: 7}"},
		{s + "backup: {keep: 010}", s + "backup: {keep: 8}"},
		{s + "backup: {keep: 09}", s + "backup: {keep: 9}"},
		{s + "audit: {file: {max_size: 2097152.5}}", s + "audit: {file: {max_size: 2MiB}}"},
		{s + "data_dir: !!binary L3g=", s + "data_dir: /x"},
		{strings.Replace(s, "version: 1", "version: 1.000", 1), s},
	} {
		got, err := either(row[0])
		if want, _ := either(row[1]); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: %v\n%+v\nwant\n%+v", row[0], err, got, want)
		}
	}
	if _, err := either(strings.Replace(goodAgent, "prod", "prod_1", 1)); err != nil { // the member judges the name
		t.Error(err)
	}
}

func TestFilesAsEditorsSaveThem(t *testing.T) {
	for name, data := range textfiletest.Forms(goodServer + "# Zürich\nlog:\n  level: warn\n") {
		if c, err := ParseServer("f", data); err != nil || c.Log.Level != "warn" {
			t.Errorf("%s: %v", name, err)
		}
	}
	for name, data := range textfiletest.Forms(goodAgent + "\nsocket: x\n") {
		want := `line 7: socket "x"`
		if name == "empty lines around" {
			want = `line 8: socket "x"`
		}
		if _, err := ParseAgent("f", data); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestOneFaultBringsOneMessage(t *testing.T) {
	const s, a = goodServer, goodAgent
	for _, row := range [][2]string{
		{"", "the file is empty"},
		{"version: 1\ntrust_domian: a.org", `line 2: unknown setting "trust_domian": perhaps trust_domain`},
		{"version: one\ntrust_domain: a.org", `line 1: version "one": expected a whole number`},
		{"version: 2\ntrust_domain: a.org\nnovel: 1", "line 1: version 2 is newer"},
		{"version: 1\ntrust_domain: [a.org]", "line 2: trust_domain: expected one value"},
		{"version: 1\ntrust_domain: a b\nvault_api: {listen: ':1', cert_file: /c, key_file: /k}", "line 2: trust"},
		{"version=1\ntrust_domain=a.org", "line 1: YAML uses a colon instead of ="},
		{"version: 1\ntrust_domain:a.org\nname: x", "line 2: a space is missing after the colon"},
		{"version: 1\ntrust_domain:\u00a0a.org", "line 2: the line has a no-break space"},
		{s + "trustDomain: b.org", "line 4: trust_domain is already set in line 2"},
		{s + "log: {level: warn}\nlog.level: info", "line 5: log.level is already set in line 4"},
		{s + "log:\n\tlevel: warn", "line 5: the line is indented with a tab"},
		{s + "log:\n\u00a0\u00a0level: warn", "line 5: the line has a no-break space"},
		{s + "log:\nlevel: warn", "line 5: unknown setting \"level\": perhaps log.level; check the indentation"},
		{"```yaml\n" + s + "```", "line 1: the line is a Markdown code fence"},
		{s + "log: warn", "line 4: log is a section"},
		{s + "log:\n  level: warn\n   format: json", "line 6: invalid YAML"},
		{s + "data_dir: “/x”", "line 4: data_dir has typographic quotes"},
		{s + "data_dir: /caf\xe9", "line 4: data_dir is not valid UTF-8"},
		{s + "data_dir: data", `line 4: data_dir "data": expected an absolute path`},
		{s + "data_dir: ~/data", "~ and variables are not expanded"},
		{s + "x509_ttl: 30d", "line 4: x509_ttl is 30d, but must be from 5s to 24h"},
		{s + "x509_ttl: 3600", `line 4: x509_ttl "3600": the unit is missing`},
		{s + "x509_ttl: 0", "0 does not disable this setting"},
		{s + "cluster: {remove_dead_after: -1}", `expected "never"`},
		{s + "listen: 8443\npublic: {listen: ':443'}", `line 4: listen "8443": expected host:port`},
		{s + "listen: ':99999'", "line 4: listen"},
		{s + "advertise: ca-1\npublic: {listen: ':443', tls: {acme: {}}}", "such as ca-1:8443"},
		{s + "public: {listen: 443, tls: {acme: {}}}", "line 4: public.listen"},
		{s + "public: {lisen: ':443', url: 'https://a'}", "perhaps public.listen"},
		{s + "public: {listen: ':443', url: a.org}", "line 4: public.url"},
		{s + "public: {listen: ':443', tls: {cert_file: /c}}", "must be set together"},
		{s + "seal: {key: /kek}", "line 4: seal.key"},
		{s + "seal: {old_keys: 'file:/a, file:/b'}", "one item or several"},
		{s + "backup: {keep: '1,000'}", "expected a whole number"},
		{s + "audit: {file: {max_size: 64MB}}", "Write 64MiB"},
		{s + "admin: {ids: [{id: other.org/a, role: reader}]}", "is not in trust domain"},
		{s + "admin: {ids: [spiffe://example.org/a]}", "admin.ids[0] is a section"},
		{s + "admin: {ids: [{id: spiffe://example.org/a, rolle: reader}]}", "perhaps admin.ids[0].role"},
		{s + "servers: ['a:1']\nca_pin: x", "line 4: servers is a setting of an agent"},
		{strings.Replace(a, "cluster:", "clutser:", 1), "line 5: unknown setting \"attest.kube.clutser\""},
		{strings.Replace(a, "servers", "server", 1), "line 3: unknown setting \"server\": perhaps servers"},
		{"version: 1\nattest:\njoin_token_file: /j", "perhaps attest.join_token_file"},
		{"version: 1\nattest: {}", "line 2: attest: set exactly one"},
		{a + "drafts: {broker: {socket: /b, allow: example.org/b}}", "scheme is missing"},
	} {
		_, err := either(row[0])
		if !errors.Is(err, identity.ErrInvalid) || strings.Count(err.Error(), "\n") != 1 ||
			!strings.Contains(err.Error(), row[1]) {
			t.Errorf("%q: %v\nwant only: %s", row[0], err, row[1])
		}
	}
}

func TestMessagesQuoteNoSecret(t *testing.T) {
	for _, text := range []string{
		"s3cret", "s3cret=\n", "version: 1\nattest: s3cret", "version: 1\nattest: {join_token: s3cret}",
		goodServer + "advertise: https://me:s3cret@a", goodServer + "seal: {old_keys: 'pkcs11:pin-value=s3cret x'}",
	} {
		if _, err := either(text); err == nil || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestAliasesAreBounded(t *testing.T) {
	_, err := either(goodServer + "log: &a {<<: [*a, *a]}")
	if err == nil || !strings.Contains(err.Error(), "too many") {
		t.Error(err)
	}
}
