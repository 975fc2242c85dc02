package config

import (
	"strings"
	"testing"
)

func TestBadSPIRE(t *testing.T) {
	for text, want := range map[string]string{
		"ignore_namespaces: ['(']":                "ignore_namespaces",
		"cluster_domain: 'a b'":                   "cluster_domain",
		"cluster_name: '{k8s:sa}'":                "braces",
		"parents: ['spiffe://example.org/abc']":   "item 1",
		"parents: ['spiffe://a/b=unix:uid:7']":    "parents: item 1: the selector unix:uid cannot be used",
		"parents: ['spiffe://a/b=role:db']":       "the form type:name:value",
		"parents: ['spiffe://a/b=agent:kin:a']":   "unknown kind",
		"parents: ['spiffe://a=k8s:node-name:n']": "Add k8s:cluster",
		"classes: a": "classes",
	} {
		if _, err := ParseSPIRE("x", []byte("{enabled: true, "+text+"}")); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v; want an error about %s", text, err, want)
		}
	}
}
