package secrets

import (
	"crypto/sha256"
	"encoding/json"
	"slices"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretfield"
)

// A login's field ca changes when our roots do, and the login stays. Members do not keep its password, so they send
// only the certificates, and whoever has the value merges them in. That is the agent or, after its restart, a follower.

// WithCA returns the selected part of a login, with ca as the login's field ca. An empty ca changes nothing.
func (s Selector) WithCA(part []byte, ca string) []byte {
	switch {
	case ca == "":
	case s.Field == secret.CAField:
		return []byte(ca)
	case s.Field == "":
		fields, err := secretfield.Parse(part)
		if err != nil {
			return part
		}
		fields[secret.CAField], _ = json.Marshal(ca) // neither can fail
		part, _ = json.Marshal(fields)
	}
	return part
}

// mergeCA moves the certificates of a member's answer into its value, if the agent has that. It reports whether they
// are news.
func mergeCA(next, had *secretv1.Secret) (changed bool) {
	switch {
	case next.Ca == "":
		next.Ca = had.GetCa()
		return false
	case len(next.Value) > 0:
		next.Value, next.Ca = Selector{}.WithCA(next.Value, next.Ca), ""
	}
	return true
}

// reportCA tells the member which certificates the entry's login has, and whether all its followers get new ones.
func (e *entry) reportCA(req *secretv1.ReadSecretRequest) {
	if !isLogin(e.name) {
		return
	}
	ca, hasValue := []byte(e.secret.GetCa()), len(e.secret.GetValue()) > 0
	if hasValue {
		ca, _ = Selector{Field: secret.CAField}.Pick(e.secret.Value) // a login need not have the field
	}
	digest := sha256.Sum256(ca)
	req.CaDigest, req.ReloadsCa = digest[:], true

	inVariable := func(use *secretv1.Use) bool {
		return use.Variable && (use.Field == "" || use.Field == secret.CAField)
	}
	for f := range e.followers {
		for i := range f.names {
			n := &f.names[i]
			if n.entry == e && (slices.ContainsFunc(n.held.uses, inVariable) || (!hasValue && !f.mergesCA)) {
				req.ReloadsCa = false
			}
		}
	}
}
