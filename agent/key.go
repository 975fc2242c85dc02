package agent

import (
	"fmt"
	"runtime"
	"slices"
	"strings"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/identity"
)

// KeyType is the kind of key that the agent makes for workloads.
type KeyType string

// The key types that the agent treats specially. identity.WorkloadAlgorithms lists all.
const (
	KeyP256    = KeyType(identity.P256) // the default
	KeyRSA2048 = KeyType(identity.RSA2048)
)

func (t KeyType) validate() error {
	if all := identity.WorkloadAlgorithms(); !slices.Contains(all, string(t)) {
		return fmt.Errorf("%w: unknown key type %q. Use one of %s",
			identity.ErrInvalid, string(t), strings.Join(all, ", "))
	}
	return nil
}

// keysAtOnce is how many keys may be made at once: RSA takes a core for a tenth of a second, and one must stay free.
func keysAtOnce() int { return max(1, runtime.GOMAXPROCS(0)-1) }

func (t KeyType) makePair() (trust.KeyPair, error) {
	key, err := identity.Algorithm(t).GenerateKey()
	if err != nil {
		return trust.KeyPair{}, fmt.Errorf("creating a %s key: %w", t, err)
	}
	return trust.EncodeKey(key)
}
