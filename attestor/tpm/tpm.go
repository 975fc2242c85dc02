// Package tpm is node attestation by a TPM 2.0, on go-tpm and go-attestation.
//
// The agent sends its TPM's endorsement key (EK), with the key's certificate if there is one, and a new attestation key
// (AK). The member encrypts a secret so that only the TPM with both keys can recover it ("credential activation"). The
// agent answers with an HMAC under that secret over the public key of its SVID. The secret itself never travels, so
// whoever relays the challenge to a machine gets a proof only for that machine's own key.
package tpm

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"

	"github.com/google/go-attestation/attest"
)

// evidence is the JSON in AttestRequest.Evidence.
type evidence struct {
	EK          []byte `json:"ek"`                    // PKIX, DER
	Certificate []byte `json:"certificate,omitempty"` // of the EK, DER
	// Intermediates are the issuers of Certificate that the chip holds, in DER.
	Intermediates [][]byte `json:"intermediates,omitempty"`

	AKPublic            []byte `json:"ak_public"`
	AKCreateData        []byte `json:"ak_create_data"`
	AKCreateAttestation []byte `json:"ak_create_attestation"`
	AKCreateSignature   []byte `json:"ak_create_signature"`
}

func (e *evidence) ak() attest.AttestationParameters {
	return attest.AttestationParameters{
		Public: e.AKPublic, CreateData: e.AKCreateData, CreateAttestation: e.AKCreateAttestation,
		CreateSignature: e.AKCreateSignature,
	}
}

// challenge is the JSON with which the member answers the evidence.
type challenge struct {
	Credential []byte `json:"credential"`
	Secret     []byte `json:"secret"`
}

const (
	// maxMessage bounds the evidence and the challenge. Real evidence has about 3 KiB without intermediates.
	maxMessage = 16 << 10
	// Intel's chips hold three intermediates, with 2 KiB in all.
	maxIntermediates     = 8
	maxIntermediateBytes = 7 << 10
)

const feature = "node attestation by TPM, which uses AES in CFB mode"

// proof binds the public key (PKIX, DER) of the requested SVID to the activated secret.
func proof(secret, publicKey []byte) []byte {
	mac := hmac.New(sha256.New, secret)
	mac.Write([]byte("countersign tpm 1\x00"))
	mac.Write(publicKey)
	return mac.Sum(nil)
}

// keyHash names an endorsement key (PKIX, DER) in tpm.keys_file, in selectors and in the agent's ID.
func keyHash(der []byte) string {
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}
