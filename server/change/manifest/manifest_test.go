package manifest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/santhosh-tekuri/jsonschema/v6"
	"sigs.k8s.io/yaml"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func read(t testing.TB, data []byte) (values []any) {
	t.Helper()
	var in Input
	if in.Read("f", data); len(in.Faults.Lines) > 0 {
		t.Fatalf("%v in\n%s", in.Faults.Err(), data)
	}
	for _, r := range in.Records {
		values = append(values, r.Value)
	}
	return values
}

func sample(t testing.TB) []any { return read(t, must(os.ReadFile("testdata/all.yaml"))) }

// checkRoundTrip needs the values in the order of their kinds.
func checkRoundTrip(t testing.TB, values []any) {
	t.Helper()
	for _, write := range []func(io.Writer, []any) error{Write, WriteJSON} {
		var file bytes.Buffer
		if err := write(&file, values); err != nil {
			t.Fatal(err)
		}
		again := read(t, file.Bytes())
		if len(again) != len(values) {
			t.Fatalf("%d records became %d:\n%s", len(values), len(again), &file)
		}
		for i, v := range values {
			if d := KindOf(v).Compare(v, again[i]); len(d) > 0 {
				t.Fatalf("%q in\n%s", d, &file)
			}
		}
	}
}

// A field that no file can hold would be lost by an export, and reset by an apply.
func TestEveryFieldHasItsPlace(t *testing.T) {
	shown := map[string]bool{}
	for _, v := range sample(t) {
		for _, d := range KindOf(v).Compare(nil, v) {
			shown[KindOf(v).Name+"."+d.Field] = true
		}
	}
	for _, k := range Kinds() {
		listed := slices.Concat(k.stored, k.unsent)
		for _, f := range k.fields {
			if listed = append(listed, f.name); !shown[k.Name+"."+f.name] || f.doc == "" {
				t.Errorf("%s.%s needs a description, and an example in testdata/all.yaml", k.Name, f.name)
			}
			inner := fieldOf(k.defaults, f.name).Type()
			if f.fields != nil && inner.Elem().NumField() != len(f.fields) {
				t.Errorf("kinds.go lacks a field of %v", inner)
			}
		}
		slices.Sort(listed)
		if has := slices.Sorted(maps.Keys(fieldIndexes()[reflect.TypeOf(k.defaults)])); !slices.Equal(has, listed) {
			t.Errorf("%T has the fields %v, and kinds.go lists %v", k.defaults, has, listed)
		}
		if *Owner(k.defaults) != "" || Revision(k.defaults) != 0 {
			t.Errorf("%s has an owner or a revision by default", k.Name)
		}
	}
}

// The command of 0.3.0 refuses an export that has any other field which members set.
func TestExportHasOnlyReleasedFields(t *testing.T) {
	released := map[string]string{
		"kube_clusters": "later revision", "identity_providers": "since revision", "scopes": "since revision",
		"role_bindings": "since revision", "federations": "created_at revision",
		"entries": "id power_since created_at revision", "intentions": "created_at revision",
		"acme_accounts": "key_id sealed_key by_security clients since revision", "secret_policies": "revision",
	}
	for _, k := range Kinds() {
		if has := strings.Join(k.stored, " "); has != released[k.Name] {
			t.Errorf("an export of %s has %q, want %q: list a new field under unsent", k.Name, has, released[k.Name])
		}
	}
	stored := &identity.Entry{ID: "E", Revision: 3, Generation: 2, PowerGeneration: 2}
	raw := must(json.Marshal(entries.ForExport(stored)))
	if bytes.Contains(raw, []byte("generation")) || !bytes.Contains(raw, []byte(`"revision":3`)) {
		t.Errorf("exported as %s", raw)
	}
	if stored.Generation != 2 {
		t.Error("the stored record was changed")
	}
}

func TestSample(t *testing.T) {
	values := sample(t)
	checkRoundTrip(t, values)
	checkRoundTrip(t, nil)
	for _, v := range values {
		r, err := FromWire(must(Record{Value: v}.ToWire()))
		if err != nil || len(KindOf(v).Compare(v, r.Value)) > 0 {
			t.Errorf("%+v arrives as %+v, %v", v, r.Value, err)
		}
	}
	edge := values[1].(*identity.KubeCluster)
	ci, offline := values[3].(*identity.Provider), values[4].(*identity.Provider)
	if edge.DefaultID != "" || edge.Audience != "countersign" || ci.Outlive != 0 ||
		offline.Outlive != identity.DefaultOutlive {
		t.Errorf("wrong defaults in %+v, %+v or %+v", edge, ci, offline)
	}
	for _, later := range []*adminv1.ManifestRecord{
		{Kind: "entries", Json: []byte(`{"only_if":1}`)}, {Kind: "entries", Json: []byte(`{}{}`)}, {Kind: "notes"},
	} {
		if _, err := FromWire(later); err == nil {
			t.Errorf("%v is accepted", later)
		}
	}
}

func TestRuleFilesAreValid(t *testing.T) {
	if len(read(t, must(os.ReadFile("../../../mesh/rulefile/testdata/rules.yaml")))) == 0 {
		t.Error("the sample of rules has no records")
	}
	const rule = "{from: spiffe://a/b, to: spiffe://a/c, action: Allow}"
	if got := read(t, []byte(rule+"\n---\n- "+rule+"\n---\ndelete: x")); len(got) != 3 {
		t.Errorf("got %v", got)
	}
}

func TestSchema(t *testing.T) {
	c := jsonschema.NewCompiler()
	if err := c.AddResource("s.json", must(jsonschema.UnmarshalJSON(bytes.NewReader(must(Schema()))))); err != nil {
		t.Fatal(err)
	}
	schema := must(c.Compile("s.json"))
	check := func(text []byte) error {
		var doc any
		if err := json.Unmarshal(must(yaml.YAMLToJSON(text)), &doc); err != nil {
			t.Fatal(err)
		}
		return schema.Validate(doc)
	}
	var written bytes.Buffer
	if err := Write(&written, sample(t)); err != nil {
		t.Fatal(err)
	}
	for _, good := range [][]byte{must(os.ReadFile("testdata/all.yaml")), written.Bytes()} {
		if err := check(good); err != nil {
			t.Error(err)
		}
	}
	for _, bad := range []string{
		"entrys: []", "entries: [{spiffe_id: a}]", "entries: [{spiffe_id: a, selectors: b, ttl: 1h}]",
		"[{from: a, to: b, action: allow, ports: []}]", "secret_policies: [{prefix: a, id: b, can: [eat]}]",
	} {
		if check([]byte(bad)) == nil {
			t.Errorf("the schema accepts %s", bad)
		}
	}
}

func TestFaults(t *testing.T) {
	const entry = "entries:\n- spiffe_id: a\n  selectors: b\n"
	for text, want := range map[string][]string{
		"":                                      {"f: the file is empty"},
		"entries: a":                            {"f:1:10: expected a mapping"},
		"entries: [\n":                          {"f: not YAML or JSON: line 1"},
		"apiVersion: v1":                        {"f:1:1: this is a Kubernetes resource"},
		"entrys: []":                            {`f:1:1: unknown field "entrys" (perhaps entries)`},
		entry + "  x509_ttl: 60\n  admin: 2":    {"f:4:13: x509_ttl: ", "f:5:10: \"2\": expected true or false"},
		entry + "  admin_role:\n- selectors: b": {"f:4:14: the value is empty", "f:5:3: this entry has no spiffe_id"},
		entry + "  selectors: c":                {"f:4:3: field selectors is given twice"},
		entry + "  id: x":                       {`f:4:3: unknown field "id"`},
		"entries: &a [*a]":                      {"f:1:10: the YAML is nested too deeply"},
		"secret_policies: {prefix: a, id: b, deny: true, can: []}": {"f:1:54: the list is empty"},
		"identity_providers: {name: a, jwks: {keys: []}}":          {"f:1:37: jwks must be the content"},
		"identity_providers: {name: a, ca_pem: x}":                 {"f:1:39: ca_pem: "},
		"kube_clusters: {name: a, issuer: b}": {
			"f:1:16: this Kubernetes cluster has no default_id",
		},
	} {
		var in Input
		in.Read("f", []byte(text))
		if !slices.EqualFunc(in.Faults.Lines, want, strings.HasPrefix) || len(in.Records) > 0 {
			t.Errorf("%q: got %q and %d records, want %q", text, in.Faults.Lines, len(in.Records), want)
		}
	}
}

func TestFolder(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"b.yaml", "a/x.YML", "c.json", ".git/x.yaml", "README.md", "x.schema.json"} {
		path := filepath.Join(dir, name)
		text := fmt.Sprintf(`{"entries": [{"spiffe_id": %q, "selectors": "s"}]}`, name[:1])
		if os.MkdirAll(filepath.Dir(path), 0o700) != nil || os.WriteFile(path, []byte(text), 0o600) != nil {
			t.Fatal("cannot write", path)
		}
	}
	for link, to := range map[string]string{"d": "a", "gone.yaml": "nowhere", "loop": "."} {
		if err := os.Symlink(to, filepath.Join(dir, link)); err != nil {
			t.Fatal(err)
		}
	}
	var in Input
	in.ReadPaths([]string{dir, "-"}, strings.NewReader("entries: {spiffe_id: z, selectors: s}"))
	got := ""
	for _, r := range in.Records {
		got += r.Value.(*identity.Entry).SPIFFEID
	}
	if faults := in.Faults.Lines; got != "abcaz" || len(faults) != 2 || !strings.Contains(faults[0], "gone.yaml: ") {
		t.Errorf("read %s, with the faults %q", got, faults)
	}
}

// FuzzRead checks that whatever is read can be written, and then means the same.
func FuzzRead(f *testing.F) {
	f.Add(must(os.ReadFile("testdata/all.yaml")))
	for _, hint := range []string{`"a\n"`, `" a"`, `"null"`, `"0x10"`, `"\u0085\r"`, `"a: #b"`, "'\"'"} {
		f.Add([]byte("entries: {spiffe_id: a, selectors: b, hint: " + hint + "}"))
		f.Add([]byte("identity_providers: {name: a, jwks: " + hint + "}"))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		var in Input
		in.Read("f", data)
		for _, r := range in.Records {
			// A member normalizes rules before they are stored.
			if KindOf(r.Value) != &intentions && !bytes.Contains(data, []byte("!")) {
				checkRoundTrip(t, []any{r.Value})
			}
		}
	})
}

func TestTooManyRecordsAreRefusedBeforeParsing(t *testing.T) {
	var in Input
	in.Read("f", []byte("\t"+strings.Repeat("- spiffe_id: x\n", MaxRecords+1))) // a tab would stop the parser
	if err := in.Faults.Err(); err == nil || !strings.Contains(err.Error(), "more than 400000 records") {
		t.Errorf("got %v", err)
	}
}

// testdata/release3.yaml has every kind and field that commit 8e56fc6e read, and release4.yaml those of 1db91e07.
func TestReleasedSample(t *testing.T) {
	checkRoundTrip(t, read(t, must(os.ReadFile("testdata/release4.yaml"))))
	values := read(t, must(os.ReadFile("testdata/release3.yaml")))
	if len(values) != 15 {
		t.Fatalf("%d records", len(values))
	}
	checkRoundTrip(t, values)
}
