package identity

import (
	"encoding/hex"
	"math/big"
)

// Basis says what an SVID was issued on, by short hashes of its entry, its node and its pod. A member that is shown the
// SVID can then tell whether those still stand, although nothing was stored. Only package
// identity/origin knows the layout. That of a person's SVID names a role binding instead.
//
// It is the start of an X.509-SVID's serial number, and a JWT-SVID's claim "basis". Minted SVIDs, and those of agents
// and members, have the zero Basis. In any other the first byte is from 0x40 to 0x7f.
type Basis [12]byte

// serialBytes is the most that RFC 5280 allows, and leaves 64 random bits. Other serial numbers have 16 bytes.
const serialBytes = 20

// Serial returns a serial number that starts with the Basis, and ends as the random one does.
func (b Basis) Serial(random *big.Int) *big.Int {
	if b == (Basis{}) {
		return random
	}
	raw := random.FillBytes(make([]byte, serialBytes))
	copy(raw, b[:])
	return new(big.Int).SetBytes(raw)
}

// BasisOfSerial returns the Basis of an X.509-SVID that this cluster has signed.
func BasisOfSerial(serial *big.Int) (b Basis) {
	if raw := serial.Bytes(); len(raw) == serialBytes {
		copy(b[:], raw)
	}
	return b
}

// BasisACME is the first byte of the Basis of a certificate that was ordered by ACME.
const BasisACME = 0x44

// MarshalText returns the Basis in hex.
func (b Basis) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, b[:]), nil }

// UnmarshalText undoes MarshalText.
func (b *Basis) UnmarshalText(text []byte) error {
	if len(text) != hex.EncodedLen(len(b)) {
		return hex.ErrLength
	}
	_, err := hex.Decode(b[:], text)
	return err
}
