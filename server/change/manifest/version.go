package manifest

import (
	"encoding/json"
	"slices"
	"strings"

	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/mesh/intention"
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
	redacted := removeCredentials(public)

	form, err := k.form(public)
	if err != nil { // the store has no federation with such a name or bundle
		return ""
	}

	// The audit log replaces whatever has the form of a credential, in any field. Without a mark, an undo would store
	// the placeholder, and a deny for a leaked token would no longer match that token.
	for _, field := range form {
		raw, _ := json.Marshal(mapping{field})
		if redact.String(string(raw)) != string(raw) {
			redacted = append(redacted, field.name)
		}
	}

	file := mapping{{k.Name, []any{form}}}
	if len(redacted) > 0 {
		file = append(file, pair{redactedKey, slices.Compact(slices.Sorted(slices.Values(redacted)))})
	}
	raw, _ := json.Marshal(file) // form returns nothing that could fail
	return string(raw)
}

// ReadVersion is the inverse of Version, but for the redacted fields. It returns nil for a version that is cut off.
func ReadVersion(version string) (record any) {
	// No value can hold this text, because its quotes would be escaped.
	if file, _, found := strings.Cut(version, `,"`+redactedKey+`":[`); found {
		version = file + "}"
	}

	var in Input
	in.Read("version", []byte(version))
	if len(in.Faults.Lines) > 0 || len(in.Records) != 1 {
		return nil
	}
	return in.Records[0].Value
}

// removeCredentials takes a shallow copy of a record, and returns the fields that have lost something. An export shows
// a client secret, a header's value and the query of a URL to admins, but the audit log also goes to collectors.
func removeCredentials(record any) (fields []string) {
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
	case *identity.Intention:
		var hidden bool
		if r.HTTP, hidden = intention.HideHeaderValues(r.HTTP); hidden {
			fields = append(fields, "http")
		}
	}
	return fields
}
