package csi

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

const (
	maxTokensBytes = 128 << 10 // of all audiences that the CSIDriver object names
	maxAudiences   = 16
)

// parseTokens finds the token for an audience in what the kubelet hands over: a JSON object of objects by audience,
// each with a token. The result is the caller's to wipe. No part of a token is in an error.
func parseTokens(value, audience string) ([]byte, error) {
	bad := func(format string, args ...any) ([]byte, error) {
		return nil, fmt.Errorf("%w: cannot use the service account tokens from the kubelet: "+format,
			append([]any{identity.ErrInvalid}, args...)...)
	}
	if len(value) > maxTokensBytes {
		return bad("the token data is too large (%d bytes, the limit is %d)", len(value), maxTokensBytes)
	}
	data := []byte(value)
	defer clear(data)
	var byAudience map[string]json.RawMessage
	defer func() {
		for _, raw := range byAudience {
			clear(raw)
		}
	}()
	if json.Unmarshal(data, &byAudience) != nil {
		return bad("not a JSON object")
	}
	if len(byAudience) > maxAudiences {
		return bad("too many audiences (%d, the limit is %d)", len(byAudience), maxAudiences)
	}
	raw, ok := byAudience[audience]
	if !ok {
		var names []string
		for _, n := range slices.Sorted(maps.Keys(byAudience)) {
			names = append(names, quote(n))
		}
		return bad("there are tokens for %s, but none for the audience %q. Make tokenRequests of the CSIDriver "+
			"object match the agent's csi.audience", strings.Join(names, ", "), audience)
	}
	var one map[string]json.RawMessage
	if json.Unmarshal(raw, &one) != nil {
		return bad("the kubelet's entry for audience %q is not a JSON object. This is probably a bug in the kubelet",
			audience)
	}
	defer func() {
		for _, raw := range one {
			clear(raw)
		}
	}()
	// Use the raw JSON, so that the token is never copied into a string. A token needs no escapes.
	t := one["token"]
	if len(t) < 3 || t[0] != '"' || t[len(t)-1] != '"' {
		return bad("the kubelet's entry for audience %q has no token. Check tokenRequests of the CSIDriver object",
			audience)
	}
	t = t[1 : len(t)-1]
	if len(t) > identity.MaxTokenBytes {
		return bad("the token for audience %q is too long (%d bytes, the limit is %d)",
			audience, len(t), identity.MaxTokenBytes)
	}
	return slices.Clone(t), nil
}
