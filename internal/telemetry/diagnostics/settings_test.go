package diagnostics

import (
	"encoding/json"
	"maps"
	"reflect"
	"strings"
	"testing"
	"time"
)

func TestNewSettingsAreHidden(t *testing.T) {
	type Inner struct {
		Password string `yaml:"password"`
	}
	got := SettingsOf(&struct {
		Inner    `yaml:",inline"`
		Name     string            `yaml:"name"`
		Servers  []string          `yaml:"servers"`
		On       bool              `yaml:"on"`
		TTL      time.Duration     `yaml:"ttl"`
		PIN      int               `yaml:"pin"`
		Bytes    []byte            `yaml:"bytes"`
		Headers  map[string]string `yaml:"headers"`
		Listen   any               `yaml:"listen"`
		Section  *Inner            `yaml:"section"`
		List     []Inner           `yaml:"list"`
		Unset    *Inner            `yaml:"unset"`
		Untagged string
	}{
		Inner{"s3cret"}, "ca-1", []string{"a:1", "me:s3cret@b:1"}, true, time.Hour, 1234, []byte("s3cret"),
		map[string]string{"s3cret": "s3cret"}, "s3cret", &Inner{"s3cret"}, []Inner{{"s3cret"}}, nil, "s3cret",
	})
	want := Settings{
		"password": hidden, "name": "ca-1", "servers[0]": "a:1", "servers[1]": hidden, "on": true, "ttl": "1h0m0s",
		"pin": hidden, "bytes": hidden, "headers": hidden, "listen": hidden, "section.password": hidden,
		"list[0].password": hidden,
	}
	if !maps.Equal(got, want) {
		t.Errorf("got %v\nwant %v", got, want)
	}
}

func TestURIsKeepOnlyTheirOrigin(t *testing.T) {
	for uri, want := range map[string]string{
		"https://vault.test:8200/":             "https://vault.test:8200",
		"https://me:s3cret@vault.test":         "https:[hidden]",
		"https://me:123/s3cret@vault.test":     "https:[hidden]",
		"https://s3cret@vault.test":            "https:[hidden]",
		"s3cret:s3cret@vault.test":             hidden,
		"https://otlp.test/v1/s3cret":          "https://otlp.test/[hidden]",
		"s3://backups?endpoint=https://s3cret": "s3://backups/[hidden]",
		"pkcs11:token=a;pin-value=s3cret":      "pkcs11:[hidden]",
		"s3cret":                               hidden,
		"https://%s3cret":                      hidden,
		"/var/backups":                         "/var/backups",
	} {
		if got := show("backup.dir", reflect.ValueOf(uri)); got != want {
			t.Errorf("%s: got %v, want %s", uri, got, want)
		}
	}
}

func TestMisplacedCredentialsAreHidden(t *testing.T) {
	for _, value := range []string{"https://me:s3cret@a.test", "a.test?token=s3cret", "hvs.s3crets3crets3crets3Cret"} {
		s := Settings{}
		s.Set("--endpoint", value)
		if text, _ := json.Marshal(s); strings.Contains(string(text), "s3cret") || len(s) != 1 {
			t.Errorf("%s: got %s", value, text)
		}
	}
}
