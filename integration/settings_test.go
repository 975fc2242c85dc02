package integration

import (
	"io/fs"
	"os"
	"path"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/config"
	"countersign.io/countersign/integration/internal/harness"
)

// TestManualSettingsLoad loads each YAML block of the manual that begins with a setting that only members have.
func TestManualSettingsLoad(t *testing.T) {
	block := regexp.MustCompile("(?s)\n```yaml\n((?:#[^\n]*\n)*(\\w+):.*?)```")
	ofMembers := settingsOf[config.Server]()
	// A workflow begins with name, and the chart's values with cluster. The blocks for vault_api add to one another.
	leftOut := append(settingsOf[config.Agent](), "name", "cluster", "vault_api")

	var loaded []string
	err := fs.WalkDir(os.DirFS(".."), "docs", func(page string, _ fs.DirEntry, err error) error {
		if err != nil || path.Ext(page) != ".md" {
			return err
		}
		for _, m := range block.FindAllStringSubmatch(harness.TextOf(t, "../"+page), -1) {
			text, first := m[1], m[2]
			if !slices.Contains(ofMembers, first) || slices.Contains(leftOut, first) {
				continue
			}
			if _, err := config.ParseServer("server.yaml", []byte(requiredSettings+text)); err != nil {
				t.Errorf("%s: a member rejects these settings: %v\n%s", page, err, text)
			}
			loaded = append(loaded, first)
		}
		return nil
	})
	if err != nil {
		t.Fatalf("reading the manual: %v", err)
	}

	for _, want := range []string{"admin", "x509_ttl", "shared_addresses"} {
		if !slices.Contains(loaded, want) {
			t.Errorf("the loaded blocks begin with %q, want one that begins with %s", loaded, want)
		}
	}
}

const requiredSettings = "version: 1\ntrust_domain: example.org\nname: ca-1\n"

// settingsOf returns the top-level keys of a settings file.
func settingsOf[T any]() (keys []string) {
	for field := range reflect.TypeFor[T]().Fields() {
		key, _, _ := strings.Cut(field.Tag.Get("yaml"), ",")
		if field.IsExported() {
			keys = append(keys, key)
		}
	}
	return keys
}
