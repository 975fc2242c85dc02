package audit

import (
	"crypto/sha256"
	"encoding/hex"
)

// PublicKeyDetail names the detail by which the records of X.509-SVIDs with one key can be found.
const PublicKeyDetail = "key"

// OfPublicKey returns that detail for a key in PKIX DER. It is the first half of the key's SHA-256, in hex.
func OfPublicKey(der []byte) Detail {
	sum := sha256.Sum256(der)
	return Detail{Key: PublicKeyDetail, Value: hex.EncodeToString(sum[:sha256.Size/2])}
}
