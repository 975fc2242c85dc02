package manifest

import (
	"bytes"
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/redact"
)

// TestEveryFieldHasItsPlace makes sure that the sample has every field of every kind.
func TestVersionIsWhatExportPrints(t *testing.T) {
	for _, record := range sample(t) {
		if r, ok := record.(*identity.Intention); ok && len(r.HTTP) > 1 {
			r.HTTP[1].Headers[0].Value = "" // a version has no values of headers
		}
		var exported, want bytes.Buffer
		if err := WriteJSON(&exported, []any{record}); err != nil {
			t.Fatal(err)
		}
		if err := json.Compact(&want, exported.Bytes()); err != nil {
			t.Fatal(err)
		}
		version := Version(record)
		if version != want.String() {
			t.Errorf("the version is\n%s\nwant\n%s", version, &want)
		}
		if again := ReadVersion(version); again == nil || len(KindOf(record).Compare(record, again)) > 0 {
			t.Errorf("%s is read as %+v, want %+v", version, again, record)
		}
		if cut := ReadVersion(version[:len(version)-2]); cut != nil {
			t.Errorf("a version that is cut off is read as %+v, want nil", cut)
		}
	}
	if got := Version(nil) + Version(&identity.Agent{}); got != "" {
		t.Errorf("what export does not print has the version %s, want none", got)
	}
}

// The fields that only members set hold tokens and sealed keys.
func TestVersionHasNoFieldThatMembersSet(t *testing.T) {
	for _, k := range Kinds() {
		record := k.newValue().Interface()
		want := Version(record)
		for _, names := range [][]string{k.stored, k.unsent} {
			for _, name := range names {
				fillValue(fieldOf(record, name))
				if got := Version(record); got != want || got == "" {
					t.Errorf("with %s.%s, the version is %s, want %s", k.Name, name, got, want)
				}
			}
		}
	}
}

func fillValue(v reflect.Value) {
	switch {
	case !v.CanSet():
	case v.CanUint():
		v.SetUint(7)
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.Kind() == reflect.String:
		v.SetString("hidden")
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fillValue(v.Index(0))
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			fillValue(v.Field(i))
		}
	}
}

func TestVersionHasNoCredential(t *testing.T) {
	const url = "https://user:hidden@example.org/keys?token=hidden"
	privateKey := []byte(`{"keys":[{"kty":"EC","crv":"P-256","kid":"a","d":"hidden",` +
		`"x":"0Wu7WhdIkgA2AFIueRr_poaWuo7YOLGexaUO0fdIBiQ","y":"xgfjXfkhRsBC8CK7yrOmTzKLWE4ic8RAigtdcbVr1no"}]}`)
	for _, record := range []any{
		&identity.KubeCluster{
			Issuer: url, OtherIssuers: []string{url}, JWKSURL: url, APIServer: url, Kubeconfig: url, JWKS: privateKey,
		},
		&identity.Provider{Issuer: url, JWKSURL: url, JWKS: privateKey},
		&identity.Provider{Name: "p", Login: &identity.Login{ClientSecret: "hidden"}},
		&identity.Federation{TrustDomain: "partner.org", URL: url, Profile: identity.ProfileWeb},
		&identity.Intention{From: "*", To: "*", Action: identity.Deny, HTTP: []identity.HTTPMatch{
			{Headers: []identity.HeaderMatch{{Name: "x-tenant", Value: "hidden"}}},
		}},
	} {
		stored := must(json.Marshal(record))
		version := Version(record)
		if strings.Contains(version, "hidden") || !strings.Contains(version, `"`+redactedKey+`":[`) {
			t.Errorf("the version is %s, want no credential, and the list of redacted fields", version)
		}
		if canApply(version) {
			t.Errorf("%s can be applied, although it is incomplete", version)
		}
		if after := must(json.Marshal(record)); !bytes.Equal(after, stored) {
			t.Errorf("the stored record became %s, want %s", after, stored)
		}
	}
}

func canApply(version string) bool {
	var in Input
	in.Read("undo.yaml", []byte(version))
	return len(in.Faults.Lines) == 0
}

func TestVersionThatTheLogRedactsCannotBeApplied(t *testing.T) {
	for value, complete := range map[string]bool{"blue": true, "glpat-abcdefghijklmnopqrstuv": false} {
		version := redact.String(Version(&identity.Intention{
			From: "spiffe://example.org/a", To: "spiffe://example.org/b", Action: identity.Deny,
			Note: value,
		}))
		if canApply(version) != complete || strings.Contains(version, value) != complete {
			t.Errorf("the log has %s, want it to have the value and to be accepted: %t", version, complete)
		}
		if ReadVersion(version) == nil {
			t.Errorf("%s is read as nil, want a record by which its scope can be judged", version)
		}
	}
}
