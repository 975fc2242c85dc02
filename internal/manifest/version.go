package manifest

import (
	"encoding/json"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/pubkeys"
)

// A version is a file with one record, as one line of JSON. The audit log keeps the versions before and after a change,
// and apply accepts them as they are.

// redactedKey lists the fields of a version whose values are incomplete. Read does not know this key, so nobody applies
// such a version by mistake.
const redactedKey = "redacted"

// Version returns the version of a stored record. It is empty for nil, and for a type that is not among Kinds.
func Version(record any) string {
	k := KindOf(record)
	if k == nil {
		return ""
	}
	public := k.ForExport(record)
	redacted := redact(public)

	form, err := k.form(public)
	if err != nil { // the store has no federation with such a name or bundle
		return ""
	}
	file := mapping{{k.Name, []any{form}}}
	if len(redacted) > 0 {
		file = append(file, pair{redactedKey, redacted})
	}
	raw, _ := json.Marshal(file) // form returns nothing that could fail
	return string(raw)
}

// ReadVersion is the inverse of Version. It returns nil for a version that is incomplete.
func ReadVersion(version string) (record any) {
	var in Input
	in.Read("version", []byte(version))
	if len(in.Faults.Lines) > 0 || len(in.Records) != 1 {
		return nil
	}
	return in.Records[0].Value
}

// redact removes what may be a credential from a shallow copy of a record, and returns the fields that have lost some.
// An export shows a client secret and the query of a URL to admins, but the audit log also goes to collectors.
func redact(record any) (fields []string) {
	url := func(field string, value *string) {
		if clean := identity.RedactURL(*value); clean != *value {
			*value, fields = clean, append(fields, field)
		}
	}
	keys := func(ca, jwks *[]byte) { // an earlier release may have stored private keys
		public := pubkeys.Keys{CA: *ca, JWKS: *jwks}.Public()
		*ca, *jwks = public.CA, public.JWKS
	}

	switch r := record.(type) {
	case *identity.KubeCluster:
		keys(&r.CAPEM, &r.JWKS)
		url("issuer", &r.Issuer)
		r.OtherIssuers = slices.Clone(r.OtherIssuers)
		for i := range r.OtherIssuers {
			url("other_issuers", &r.OtherIssuers[i])
		}
		url("jwks_url", &r.JWKSURL)
		url("api_server", &r.APIServer)
		if !strings.HasPrefix(r.Kubeconfig, "/") {
			url("kubeconfig", &r.Kubeconfig)
		}
	case *identity.Provider:
		keys(&r.CAPEM, &r.JWKS)
		url("issuer", &r.Issuer)
		url("jwks_url", &r.JWKSURL)
		if r.Login != nil && r.Login.ClientSecret != "" {
			r.Login = new(*r.Login)
			r.Login.ClientSecret, fields = "", append(fields, "login.client_secret")
		}
	case *identity.Federation:
		url("url", &r.URL)
	}
	return slices.Compact(fields)
}
