package proxy

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

const (
	maxPatterns     = 64 // of one Service in one hour
	maxSegments     = 6
	maxPatternBytes = 120
)

var commonMethods = []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE"}

// patterns is a bounded set of "METHOD pattern". Each maps to itself, so that a known one needs no allocation.
type patterns map[string]string

// of returns a request's method and path as identity.Flow wants them. Neither refers to the request's memory.
func (ps *patterns) of(method, rawPath string) (string, string) {
	if len(method) > 24 || strings.ContainsFunc(method, func(r rune) bool { return r < 'A' || r > 'Z' }) {
		method = identity.Folded
	}
	var room [2 * maxPatternBytes]byte
	key := appendPattern(append(append(room[:0], method...), ' '), rawPath)
	known, ok := (*ps)[string(key)]
	if !ok && len(*ps) >= maxPatterns {
		if i := slices.Index(commonMethods, method); i >= 0 {
			return commonMethods[i], identity.Folded
		}
		return identity.Folded, identity.Folded
	} else if !ok {
		if *ps == nil {
			*ps = patterns{}
		}
		known = string(key)
		(*ps)[known] = known
	}
	return known[:len(method)], known[len(method)+1:]
}

func appendPattern(out []byte, rawPath string) []byte {
	path, plain := identity.DecodeRequestPath(rawPath)
	if !plain {
		return append(out, identity.Folded...)
	}
	start, segments := len(out), 0
	for segment := range strings.SplitSeq(path[1:], "/") {
		if strings.ContainsAny(segment, "?#") { // for a deny, the path may end here
			return append(out, "/**"...)
		} else if !looksLikeName(segment) || strings.Contains(segment, "..") {
			segment = "*"
		}
		if segments++; segments > maxSegments || len(out)-start+len(segment) >= maxPatternBytes {
			return append(out, "/**"...)
		}
		out = append(append(out, '/'), segment...)
	}
	return out
}

// looksLikeName tells what a programmer wrote, such as v1, order-items or grpc.health.v1.Health, from numbers, keys,
// addresses and tokens. It is a guess: a user name that is an ordinary word passes.
func looksLikeName(segment string) bool {
	var digits, capitals, word int
	hex := true
	for _, c := range []byte(segment) {
		switch {
		case c == '.', c == '-', c == '_', c == ':':
			word = 0
		case 'a' <= c && c <= 'z' && word < 20:
			word++
		case 'A' <= c && c <= 'Z':
			capitals++
			word = 1
		case '0' <= c && c <= '9' && word > 0:
			digits++
		default:
			return false
		}
		hex = hex && c|0x20 <= 'f'
	}
	return len(segment) <= 80 && digits <= 2 && (len(segment) < 8 || !hex && 3*capitals <= len(segment))
}
