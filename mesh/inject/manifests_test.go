package inject

import (
	"errors"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"

	"countersign.io/countersign/identity"
)

const (
	podSpec = "spec: {containers: [{name: a}]}"
	onePod  = "apiVersion: v1\nkind: Pod\nmetadata: {name: one}\n" + podSpec + "\n"
	service = "# kept\napiVersion: v1\nkind: Service\nmetadata: {name: web}   # as it is\n"
	podJSON = `{"apiVersion":"v1","kind":"Pod","spec":{"containers":[{"name":"a"}]}}`
)

func TestManifests(t *testing.T) {
	kind := func(version, kind, rest string) string {
		return "apiVersion: " + version + "\nkind: " + kind + "\n" + rest + "\n"
	}
	template := "spec: {template: {" + podSpec + "}}"
	for _, c := range []struct {
		text    string
		proxies int
		warning string
	}{
		{"---\n" + service + "--- # next\n" + onePod + "---\n---\n" + onePod + "---", 2, ""},
		{kind("apps/v1", "Deployment", template), 1, ""},
		{kind("apps/v1", "StatefulSet", template), 1, ""},
		{kind("apps/v1", "DaemonSet", template), 1, ""},
		{kind("apps/v1", "ReplicaSet", template), 1, ""},
		{kind("v1", "ReplicationController", template), 1, ""},
		{kind("batch/v1", "Job", template), 1, ""},
		{kind("batch/v1", "CronJob", "spec: {jobTemplate: {"+template+"}}"), 1, ""},
		{kind("v1", "PodTemplate", "template: {"+podSpec+"}"), 1, ""},
		{kind("v1", "List", "items: ["+podJSON+", {apiVersion: v1, kind: Service}]"), 1, ""},
		{kind("v1", "PodList", "items: [{"+podSpec+"}]"), 1, ""},
		{podJSON + podJSON, 2, ""},
		{podJSON + "\n---\n" + podJSON, 2, ""},
		{kind("example.org/v1", "Job", template), 0, "not a built-in workload kind"},
		{kind("batch/v1", "Job", "metadata: {annotations: {countersign.io/inject: 'false'}}\n"+template), 1, "Move it"},
		{service, 0, "no pod"},
	} {
		out, warnings, err := Manifests([]byte(c.text), settings)
		said := strings.Join(warnings, "")
		if err != nil || strings.Count(string(out), "agent:1") != c.proxies || !strings.Contains(said, c.warning) ||
			(said == "") != (c.warning == "") ||
			strings.Contains(c.text, service) != strings.Contains(string(out), service) {
			t.Errorf("%s\nbecomes\n%s%q, %v", c.text, out, warnings, err)
		}
		if again, _, err := Manifests(out, settings); err != nil || string(again) != string(out) {
			t.Errorf("%s\nbecomes\n%s%v", out, again, err)
		}
	}
}

func TestHookKey(t *testing.T) {
	path := func(name, key string) string {
		out, warnings, err := Manifests([]byte("apiVersion: v1\nkind: Pod\nmetadata: {name: "+name+"}"+web),
			Settings{Image: "agent:1", HookKey: []byte(key)})
		if err != nil || (warnings == nil) != (key != "") {
			t.Fatalf("%q, %v", warnings, err)
		}
		if again, warnings, _ := Manifests(out, settings); string(again) != string(out) || warnings != nil {
			t.Errorf("a pass without the key changes the path, or says %q", warnings)
		}
		return regexp.MustCompile(`/preStop/\w+`).FindString(string(out))
	}
	if p := path("a", "k"); p != path("a", "k") || p == path("b", "k") || p == path("a", "l") || p == path("a", "") {
		t.Errorf("%s does not depend on just the name and the key", p)
	}
}

func TestEncodings(t *testing.T) {
	text := service + "---\n" + onePod
	want, _, _ := Manifests([]byte(text), settings)
	utf16, _ := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(text)
	for _, form := range []string{
		"\uFEFF" + text, strings.ReplaceAll(text, "\n", "\r\n"), utf16, service + "\uFEFF---\n" + onePod,
	} {
		if got, _, err := Manifests([]byte(form), settings); err != nil || string(got) != string(want) {
			t.Errorf("%q: %s, %v", form, got, err)
		}
	}
}

func TestScalarsMeanWhatKubectlReads(t *testing.T) {
	out, _, err := Manifests([]byte(onePod+"x: {mode: 0400, text: 'yes', flag: yes, n1: 1000000000}\n"), settings)
	if err != nil || !strings.Contains(string(out), "  flag: true\n  mode: 256\n  n1: 1000000000\n  text: \"yes\"\n") {
		t.Errorf("%s, %v", out, err)
	}
}

func TestBadManifests(t *testing.T) {
	for text, want := range map[string]string{
		" \n":                         "empty",
		"a: \xff":                     "UTF-8",
		"a\x00:\x00":                  "UTF-16 without a byte-order mark",
		"- a":                         "document 1 (line 1) must be a Kubernetes object",
		"replicas: 3":                 "apiVersion or kind is missing",
		service + "---\na: 1\n\tb: 2": "document 2 (line 6): yaml: line 7",
		onePod + onePod:               "already defined",
		onePod + "--- " + podJSON:     "on a line of its own",
		podJSON + podJSON[:20]:        "document 1",

		"{apiVersion: batch/v1, kind: Job}":        "Job, spec.template: the pod has no spec.containers",
		"{apiVersion: v1, kind: List, items: [1]}": "(line 1), item 1",

		"{apiVersion: v1, kind: Namespace, metadata: {labels: {countersign.io/mesh: on}}}": "Namespace: label",
	} {
		if out, _, err := Manifests([]byte(text), settings); out != nil || !errors.Is(err, identity.ErrInvalid) ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v; want %q", text, err, want)
		}
	}
}

func FuzzManifests(f *testing.F) {
	f.Add(service + "---\n" + onePod)
	f.Add(podJSON)
	f.Fuzz(func(t *testing.T, text string) {
		if _, _, err := Manifests([]byte(text), settings); err != nil && !errors.Is(err, identity.ErrInvalid) {
			t.Error(err)
		}
	})
}
