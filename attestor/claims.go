package attestor

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// Claims are the unverified claims of a service account token; a member verifies them. The agent uses them to refuse a
// wrong token before it leaves the node, and to explain why. Missing claims are empty.
type Claims struct {
	Audience                                   []string
	PodUID, PodName, Namespace, ServiceAccount string
	ValidFrom, ExpiresAt                       time.Time
}

// ReadClaims reads a service account token (a compact JWS, RFC 7515 section 7.1). Errors wrap
// identity.ErrUnauthenticated and never quote the token.
func ReadClaims(token []byte) (Claims, error) {
	top, err := readPayload(token)
	if err != nil {
		return Claims{}, err
	}
	var kube map[string]json.RawMessage
	var out Claims
	if json.Unmarshal(top["aud"], &out.Audience) != nil {
		var one string
		// RFC 7519 section 4.1.3 allows a single string
		if out.Audience = nil; json.Unmarshal(top["aud"], &one) == nil {
			out.Audience = []string{one}
		}
	}
	if json.Unmarshal(top["kubernetes.io"], &kube) != nil {
		return Claims{}, badToken("the token is not bound to a pod")
	}
	out.ExpiresAt, out.ValidFrom = timeOf(top["exp"]), timeOf(top["nbf"])
	if iat := timeOf(top["iat"]); iat.After(out.ValidFrom) {
		out.ValidFrom = iat
	}
	_ = json.Unmarshal(kube["namespace"], &out.Namespace) // empty where it is not a string
	out.PodName, out.PodUID = objectOf(kube["pod"])
	out.ServiceAccount, _ = objectOf(kube["serviceaccount"])
	if out.PodUID == "" {
		return Claims{}, badToken("the token is not bound to a pod")
	}
	return out, nil
}

// ReadExpiry returns the unverified expiry of any JSON Web Token, or zero if it has none.
func ReadExpiry(token []byte) time.Time {
	top, _ := readPayload(token) // a malformed token has no claims
	return timeOf(top["exp"])
}

func readPayload(token []byte) (map[string]json.RawMessage, error) {
	if len(token) > identity.MaxTokenBytes {
		return nil, badToken("the token is too long")
	}
	_, rest, ok := bytes.Cut(token, []byte{'.'})
	payload, signature, ok2 := bytes.Cut(rest, []byte{'.'})
	if !ok || !ok2 || bytes.IndexByte(signature, '.') >= 0 {
		return nil, badToken("expected three parts separated by dots")
	}
	if !identity.IsCompact(token) {
		return nil, badToken("the token contains a character that is not base64url")
	}
	decoded := make([]byte, base64.RawURLEncoding.DecodedLen(len(payload)))
	defer clear(decoded)
	n, err := base64.RawURLEncoding.Strict().Decode(decoded, payload)
	if err != nil {
		return nil, badToken("the second part is not base64url")
	}
	// Maps and not structs: JSON names are matched exactly, as a member does.
	var top map[string]json.RawMessage
	if json.Unmarshal(decoded[:n], &top) != nil {
		return nil, badToken("the claims are not a JSON object")
	}
	return top, nil
}

func badToken(why string) error {
	return fmt.Errorf("%w: invalid service account token: %s", identity.ErrUnauthenticated, why)
}

// timeOf reads a NumericDate (RFC 7519 section 2); zero where there is none.
func timeOf(data json.RawMessage) time.Time {
	const last = 1 << 38 // some thousands of years
	var seconds float64
	if json.Unmarshal(data, &seconds) != nil || seconds <= 0 || seconds > last {
		return time.Time{}
	}
	return time.Unix(int64(seconds), 0)
}

// objectOf reads a reference to an object. Missing fields are empty.
func objectOf(data json.RawMessage) (name, uid string) {
	var o map[string]json.RawMessage
	if json.Unmarshal(data, &o) != nil {
		return "", ""
	}
	_ = json.Unmarshal(o["name"], &name)
	_ = json.Unmarshal(o["uid"], &uid)
	return name, uid
}
