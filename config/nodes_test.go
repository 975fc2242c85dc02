package config

import (
	"fmt"
	"strings"
	"testing"
)

func wantFault(t *testing.T, text string, err error, says string) {
	t.Helper()
	if (err == nil) != (says == "") || !strings.Contains(fmt.Sprint(err), says) {
		t.Errorf("%s: got %v, want %q", text, err, says)
	}
}

func TestCloudAndTPMAgents(t *testing.T) {
	base := "version: 1\ntrust_domain: example.org\nservers: [ca:8443]\nca_pin: sha256:" +
		strings.Repeat("a", 64) + "\n"
	for text, says := range map[string]string{
		"attest: {cloud: {platform: AWS}}":                           "",
		"attest: {cloud: {platform: azure, audience: 'https://a/'}}": "",
		"attest: {cloud: {platform: azure}}":                         "audience is missing",
		"attest: {cloud: {platform: github}}":                        "expected aws, gcp or azure",
		"attest: {cloud: {platform: gcp}}\nkey_file: none":           `cannot be "none"`,
		"attest: {tpm: {}}":                                          "",
		"attest: {tpm: {}}\nkey_file: /key":                          "",
		"attest: {tpm: {}}\nkey_file: key":                           "absolute",
		"attest: {x509pop: {key_file: /key}}\nkey_file: /key":        "machine's private key",
		"attest: {tpm: {}, cloud: {platform: gcp}}":                  "exactly one",
	} {
		c, err := ParseAgent("agent.yaml", []byte(base+text))
		wantFault(t, text, err, says)
		if err == nil && c.KeyFile == "" {
			t.Errorf("%s: key_file is %q", text, c.KeyFile)
		}
	}
}

// A manufacturer's CA signs everybody's TPMs, so it must not be enough by accident.
func TestTPMNeedsAListOrAPrivateCA(t *testing.T) {
	for text, says := range map[string]string{
		"tpm: {keys_file: /keys}":                   "",
		"tpm: {keys_file: /keys, ca_file: /ca.pem}": "",
		"tpm: {ca_file: /ca.pem, private_ca: true}": "",
		"tpm: {ca_file: /ca.pem}":                   "other people's machines",
		"tpm: {private_ca: true}":                   "requires tpm.ca_file",
	} {
		_, err := ParseServer("server.yaml", []byte("version: 1\ntrust_domain: example.org\nname: ca\n"+text))
		wantFault(t, text, err, says)
	}
}

func TestAgentsOfOneHostRememberSeparately(t *testing.T) {
	t.Setenv("STATE_DIRECTORY", "/disk")
	for _, attest := range []string{"{tpm: {}}", "{x509pop: {cert_file: /cert, key_file: /key}}"} {
		// These names are stored state. If they changed, agents would forget their cluster at an upgrade.
		for setting, want := range map[string]string{
			"":                    "/disk/agent-fae44b04.json",
			"socket: /run/b.sock": "/disk/agent-95242085.json",
			"key_file: none":      "none",
		} {
			text := strings.Replace(goodAgent, "{kube: {cluster: prod}}", attest, 1) + setting
			c, err := ParseAgent("agent.yaml", []byte(text))
			if err != nil {
				t.Fatal(err)
			}
			if c.KeyFile != want {
				t.Errorf("%s with %q: key_file is %q, want %q", attest, setting, c.KeyFile, want)
			}
		}
	}
}
