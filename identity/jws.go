package identity

// IsCompact reports whether a token has only the characters of a JWS in compact serialization (RFC 7515 section 7.1):
// base64url and dots. Go's decoder skips line breaks, so without this check one token would have many encodings.
func IsCompact[T ~string | ~[]byte](token T) bool {
	for i := range len(token) {
		c := token[i]
		if !(c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || c == '-' || c == '_' || c == '.') {
			return false
		}
	}
	return true
}
