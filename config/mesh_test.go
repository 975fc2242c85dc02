package config

import (
	"strings"
	"testing"
)

func TestMesh(t *testing.T) {
	const on = "listen: ':10250', image: r/agent:1"
	for text, want := range map[string]string{
		on + ", resources: {limits: {cpu: 0.5, memory: 1.34217728e+08}}": "",

		"image: a":                                  "kubernetes.mesh.listen is missing",
		"listen: ':10250'":                          "kubernetes.mesh.image",
		"listen: '10250', image: a":                 "expected host:port",
		on + ", pull_policy: seldom":                "pull_policy",
		on + ", metrics_readers: [prometheus]":      "metrics_readers",
		on + ", pull_secrets: [A]":                  "pull_secrets",
		on + ", service: a.b":                       "kubernetes.mesh.service",
		on + ", resources: {limits: {memory: 1GB}}": "expected a quantity",
		on + ", imag: a":                            "imag",
	} {
		_, inFile := ParseServer("x", []byte(goodServer+"kubernetes: {cluster: a, namespace: b, mesh: {"+text+"}}"))
		_, alone := ParseMesh("x", []byte("{"+text+"}"), "b")
		for _, err := range []error{inFile, alone} {
			if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
				t.Errorf("%s: %v; want %q", text, err, want)
			}
		}
	}
	if _, err := ParseServer("x", []byte(goodServer+"kubernetes: {mesh: {"+on+"}}")); err == nil {
		t.Error("a mesh without a kube cluster is accepted")
	}
}
