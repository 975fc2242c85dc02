package pubkeys

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
)

var (
	// publicMembers are all that verifying a signature needs. x5c is not among them: nothing relies on that
	// certificate, so a fault in it must not cost the key.
	publicMembers = []string{"kty", "kid", "use", "alg", "n", "e", "crv", "x", "y"}
	// privateMembers are those of RFC 7518 section 6, and the seed of an ML-DSA key.
	privateMembers = []string{"d", "k", "priv", "p", "q", "dp", "dq", "qi", "oth"}
)

// PrivateKeyError is the refusal of a key set. Its keys are counted from 1.
func PrivateKeyError(key int) error {
	return fmt.Errorf("key %d of the JWKS is private or symmetric. Replace that key, and publish only public keys", key)
}

// PublicKey returns the public members of a JSON Web Key, and whether it has private ones. public is nil for a whole
// private key, which must verify nothing, and for anything but an object.
func PublicKey(raw json.RawMessage) (public json.RawMessage, private bool) {
	var members map[string]json.RawMessage
	if json.Unmarshal(raw, &members) != nil || members == nil {
		return nil, false
	}
	has := func(name string) bool { // some libraries write every member, and leave the unused ones empty
		return !slices.Contains([]string{"", "null", `""`, "[]"}, string(members[name]))
	}
	if private = slices.ContainsFunc(privateMembers, has); has("d") || has("k") {
		return nil, true
	}
	maps.DeleteFunc(members, func(name string, value json.RawMessage) bool {
		return !slices.Contains(publicMembers, name) || string(value) == "null"
	})
	public, _ = json.Marshal(members) // they were just decoded
	return public, private
}

// publicSet reduces a key set to its public members, and returns the number of its first private key, or 0. It returns
// the text itself if that holds nothing else, and also if it is no key set, which no verifier accepts.
func publicSet(raw []byte) (_ []byte, firstPrivate int) {
	var set struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if json.Unmarshal(raw, &set) != nil || set.Keys == nil {
		return raw, 0
	}
	all := set.Keys
	set.Keys = []json.RawMessage{}
	for i, key := range all {
		public, private := PublicKey(key)
		if private && firstPrivate == 0 {
			firstPrivate = i + 1
		}
		if public != nil {
			set.Keys = append(set.Keys, public)
		}
	}
	out, _ := json.Marshal(set) // it was just decoded
	var before, after bytes.Buffer
	_ = json.Compact(&before, raw) // so was this
	json.HTMLEscape(&after, before.Bytes())
	if after.Len() == len(out) { // only white space and the order of members differ
		return raw, firstPrivate
	}
	return out, firstPrivate
}
