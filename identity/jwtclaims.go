package identity

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

// Limits of an entry's extra claims. They keep a token small enough for an HTTP header.
const (
	MaxJWTClaims     = 32
	MaxJWTClaimBytes = 2048 // of all names and values together
)

// reservedClaims say who a token is from, about or for, when it is valid, or how it must be presented. AWS takes azp as
// the audience, and members read basis.
var reservedClaims = []string{
	"iss", "sub", "aud", "exp", "nbf", "iat", "jti", "azp", "client_id", "cnf", "act", "may_act", "nonce", "auth_time",
	"at_hash", "c_hash", "basis",
}

// jwtClaimName is ASCII, because some decoders match names by Unicode case folding.
var jwtClaimName = regexp.MustCompile(`^[A-Za-z0-9][-A-Za-z0-9_.:/@+]*$`)

// ParseJWTClaims returns the values of each claim in a list of NAME=VALUE, in their order. It refuses reserved names in
// any case, because Go's encoding/json, among others, would read "SUB" as "sub".
func ParseJWTClaims(list []string) (map[string][]string, error) {
	if size := len(strings.Join(list, "")); len(list) > MaxJWTClaims || size > MaxJWTClaimBytes {
		return nil, fmt.Errorf("%w: the JWT claims are too many or too large (count %d, %d bytes). The limits are %d "+
			"claims and %d bytes in total",
			ErrInvalid, len(list), size, MaxJWTClaims, MaxJWTClaimBytes)
	}
	claims, spelling := map[string][]string{}, map[string]string{}
	for _, item := range list {
		name, value, _ := strings.Cut(item, "=")
		lower, fault := strings.ToLower(name), ""
		switch {
		case value == "" || !jwtClaimName.MatchString(name):
			fault = "expected NAME=VALUE, such as team=shop, with only letters, digits and - _ . : / @ + in the name"
		case slices.Contains(reservedClaims, lower):
			fault = "the claim " + lower + " is reserved. Choose another name"
		case spelling[lower] != "" && spelling[lower] != name:
			fault = "the name differs from " + spelling[lower] + " only in case, so some verifiers would confuse the " +
				"two claims"
		case !utf8.ValidString(value) || Printable(value) != value:
			fault = "the value must be UTF-8 without control characters"
		case strings.ContainsAny(value, "{}"):
			fault = "the value must not contain { or }, because placeholders and JSON objects are not supported"
		case slices.Contains(claims[name], value):
			fault = "the claim is given twice with the same value"
		}
		if fault != "" {
			return nil, fmt.Errorf("%w: JWT claim %.100q: %s", ErrInvalid, item, fault)
		}
		claims[name], spelling[lower] = append(claims[name], value), name
	}
	return claims, nil
}

// HasJWTOptions reports whether the entry adds claims to its JWT-SVIDs. That needs level 4.
func (e *Entry) HasJWTOptions() bool { return len(e.JWTClaims) > 0 || e.JWTUnique }
