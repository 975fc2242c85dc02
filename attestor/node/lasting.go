package node

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"fmt"

	"countersign.io/countersign/identity"
)

// EvidenceLasting lets a recorded agent attest again by proving its lasting key. It is not a kind of agent: the record
// stays unchanged.
const EvidenceLasting = "lasting_key"

// KeepsKey reports whether a lasting key alone readmits agents of the kind, which is true of those that could not
// attest again otherwise. No renewal records a key for the others, because the thief of an agent's SVID could register
// a key and so keep access. A cloud instance has a key too, which counts only together with its token.
func KeepsKey(kind string) bool { return kind == KindJoin }

// lastingDomain has the same purpose as popDomain.
const lastingDomain = "countersign agent lasting key 1\x00"

// lastingMessage returns the digest to sign. The message has a fixed length after the domain. It covers the agent's
// name and SVID key, so an attacker that relays a challenge gets no proof for another key or agent.
func lastingMessage(challenge, publicKey []byte, name string) [sha256.Size]byte {
	key, who := sha256.Sum256(publicKey), sha256.Sum256([]byte(name))
	m := append([]byte(lastingDomain), challenge...)
	return sha256.Sum256(append(append(m, key[:]...), who[:]...))
}

// SignLasting is the agent's half: it proves possession of the lasting key. The proof covers one challenge, the public
// key (PKIX, DER) of the requested SVID, and the agent's name, which is its SPIFFE ID or the secret of its spent join
// token.
func SignLasting(key *ecdsa.PrivateKey, challenge, publicKey []byte, name string) ([]byte, error) {
	if len(challenge) != ChallengeBytes {
		return nil, fmt.Errorf(
			"%w: the server's attestation challenge has %d bytes (expected %d). Check that the server is a "+
				"Countersign member",
			identity.ErrInvalid, len(challenge), ChallengeBytes)
	}
	digest := lastingMessage(challenge, publicKey, name)
	sig, err := ecdsa.SignASN1(rand.Reader, key, digest[:])
	if err != nil {
		return nil, fmt.Errorf("cannot sign the attestation challenge with the agent's key_file: %w",
			err)
	}
	return sig, nil
}

// VerifyLasting is the member's half. key is the public key that the agent presented, encoded as in records. The caller
// must compare it with the recorded key afterwards. In that order, a client without the private key learns nothing
// about the records. Malformed input wraps identity.ErrInvalid, and a wrong proof identity.ErrUnauthenticated.
func VerifyLasting(key, challenge, publicKey []byte, name string, signature []byte) error {
	pub, err := identity.ParseLastingKey(key)
	if err != nil {
		return fmt.Errorf("verifying the agent's persistent key: %w", err)
	}
	if len(challenge) != ChallengeBytes || len(publicKey) == 0 || len(publicKey) > identity.MaxPublicKeyBytes ||
		name == "" || len(signature) == 0 || len(signature) > maxSignature {
		return fmt.Errorf("%w: the agent sent a malformed proof of possession for its key_file (sizes in bytes: "+
			"challenge %d, public key %d, name %d, signature %d). Check that the agent is a genuine Countersign "+
			"release",
			identity.ErrInvalid, len(challenge), len(publicKey), len(name), len(signature))
	}
	digest := lastingMessage(challenge, publicKey, name)
	if !ecdsa.VerifyASN1(pub, digest[:], signature) {
		return fmt.Errorf("%w: the agent failed to prove possession of the key in its key_file. The signature on the "+
			"challenge cannot be verified",
			identity.ErrUnauthenticated)
	}
	return nil
}
