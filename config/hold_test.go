package config

import (
	"strings"
	"testing"
)

func TestHoldLevel(t *testing.T) {
	const base, set = "version: 1\ntrust_domain: example.org\nname: a\nadvertise: a:1\n", "cluster: {hold_level: true}"
	for _, c := range []struct {
		file, variable string
		want           bool
	}{{"", "", false}, {"", "false", false}, {"", "true", true}, {set, "", true}, {set, "false", true}} {
		t.Setenv(holdVariable, c.variable)
		got, err := ParseServer("server.yaml", []byte(base+c.file))
		if err != nil || got.Cluster.HoldLevel != c.want {
			t.Errorf("file %q and variable %q: error %v, want hold_level %t", c.file, c.variable, err, c.want)
		}
	}
	t.Setenv(holdVariable, "ture")
	if _, err := ParseServer("server.yaml", []byte(base)); err == nil || !strings.Contains(err.Error(), holdVariable) {
		t.Errorf("a misspelt value: %v, want an error that names the variable", err)
	}
}
