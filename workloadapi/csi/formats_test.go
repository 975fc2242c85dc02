package csi

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secrettemplate"
	"countersign.io/countersign/workloadapi/secrets"
)

// TestRecordFile reads a record as it was written, writes the same, and refuses that of a newer release.
func TestRecordFile(t *testing.T) {
	data, err := os.ReadFile("testdata/record.json")
	if err != nil {
		t.Fatal(err)
	}
	group := 1000
	want := &wanted{
		ID: "csi-1", Pod: pod{"0f5c8c3e-0000-4000-8000-000000000001", "web-1", "shop", "web"},
		Volume: "identity", Files: true,
		JWTs: []jwtFile{{"a", "b"}}, Wait: true, Group: &group,
	}
	if w, err := parseRecord(data); err != nil || !w.same(want) {
		t.Errorf("%+v, %v", w, err)
	}
	if again, err := json.Marshal(record{recordVersion, *want}); err != nil || !bytes.Equal(again, data) {
		t.Errorf("it is written as %s, %v", again, err)
	}
	if _, err := parseRecord(bytes.Replace(data, []byte(`"version":1`), []byte(`"version":7,"new":1`),
		1)); err == nil || !strings.Contains(err.Error(), "Use the newer release") {
		t.Errorf("a newer one: %v", err)
	}
}

// A volume that can be mounted must be found again after a restart.
func TestLargestRecordIsRead(t *testing.T) {
	w := must(parseRecord(must(os.ReadFile("testdata/record.json"))))
	for i := range secrets.MaxNames {
		w.Secrets = append(w.Secrets, secretFile{
			Secret: strings.Repeat("n", secret.MaxNameBytes) + "#" + strings.Repeat("<", 1024),
			File:   fmt.Sprintf("%0128d", i),
		})
	}
	const placeholder = "${countersign:a|json}"
	w.Secrets = w.Secrets[1:]
	w.Templates = []templateFile{{"a", placeholder + strings.Repeat("<", secrettemplate.MaxBytes-len(placeholder))}}
	d := &folder{t.TempDir()}
	if err := errors.Join(w.validate(), os.Mkdir(d.records(), 0o700), d.write(w)); err != nil {
		t.Fatal(err)
	}
	if all, err := d.read(func(_ string, err error) { t.Error(err) }); err != nil || len(all) != 1 {
		t.Errorf("%d records, %v", len(all), err)
	}
}
