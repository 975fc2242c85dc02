package state

import (
	"context"
	"crypto/sha256"
	"fmt"
	"time"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
)

// A new join token gives an existing agent a new identity with a new lasting key, because the reason for the token may
// be a stolen copy of the disk. The old key stays until the members have recorded the new one, since they may refuse
// the token.

// nextKey is the lasting key that goes with a join token.
type nextKey struct {
	Key   []byte `json:"key"`   // PKCS #8 DER
	Token []byte `json:"token"` // SHA-256 of the token's secret
}

func (n *nextKey) parse() (*LastingKey, error) {
	if len(n.Token) != sha256.Size {
		return nil, fmt.Errorf("%w: the agent's key file is damaged (the saved hash of a join token has the wrong "+
			"length)",
			identity.ErrInvalid)
	}
	return parseLasting(n.Key)
}

// maxKeyWait bounds the wait for the next key to reach the disk. After that the agent joins without a key, and
// registers it later.
const maxKeyWait = 5 * time.Second

// BeginJoin makes the agent send the join token's own key to members, until AbortJoin is called or the key is on
// record. An agent without any record sends its existing key.
func (k *KeyFile) BeginJoin(ctx context.Context, secret string) {
	k.mu.Lock()
	if k.key == nil || k.file.SPIFFEID == "" {
		k.mu.Unlock()
		return
	}
	k.joining = node.HashSecret(secret)
	if n := k.file.Next; n == nil || string(n.Token) != string(k.joining) {
		k.next = nil
	}
	made := k.next != nil
	select {
	case <-k.tried: // of an earlier token
	default:
	}
	k.mu.Unlock()
	if made {
		return
	}
	k.wake.Notify()
	late := time.NewTimer(maxKeyWait)
	defer late.Stop()
	select {
	case <-k.tried:
	case <-late.C:
	case <-ctx.Done():
	}
}

// AbortJoin is called when the token did not give the agent a new identity.
func (k *KeyFile) AbortJoin() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.joining = nil
}

// commitJoin puts the next key in the place of the one before. The caller holds mu.
func (k *KeyFile) commitJoin() {
	if k.joining != nil && k.next != nil {
		k.key, k.public, k.file.Key = k.next.Private, k.next.Public, k.file.Next.Key
		k.file.Spent = k.joining
	}
	k.joining, k.next, k.file.Next = nil, nil, nil
}

// makeNext creates the key that BeginJoin waits for. The key is on disk before any member learns it.
func (k *KeyFile) makeNext() {
	k.mu.Lock()
	token := k.joining
	needed := token != nil && k.next == nil && k.key != nil
	k.mu.Unlock()
	if !needed {
		return
	}
	defer k.tried.Notify()
	pair, err := trust.NewP256Key()
	if err != nil {
		k.cfg.Log.Error("could not generate a persistent key, so the agent may need a new join token after a reboot",
			"error", err)
		return
	}
	n := &nextKey{Key: pair.Private, Token: token}
	key, err := n.parse()
	if err != nil {
		k.cfg.Log.Error("could not generate a persistent key, so the agent may need a new join token after a reboot",
			"error", err)
		return
	}
	k.mu.Lock()
	k.file.Next = n
	k.mu.Unlock()
	if !k.Save() {
		return
	}
	k.mu.Lock()
	if k.file.Next == n {
		k.next = key
	}
	k.mu.Unlock()
	k.cfg.KeyAdded() // if the agent was admitted without it
}

// CheckOwner compares the key file with the agent's restored SVID. It releases a file that belongs to another
// agent.
func (k *KeyFile) CheckOwner() error {
	o := k.cfg.Own()
	k.mu.Lock()
	defer k.mu.Unlock()
	if o == nil || k.key == nil || k.file.SPIFFEID == "" || k.file.SPIFFEID == o.ID.String() {
		return nil
	}
	if k.next != nil { // the agent got a new identity, but stopped before it could record that
		k.joining = k.file.Next.Token
		return nil
	}
	k.lock.Close()
	k.lock = nil
	return k.disableKey("Set key_file to a separate file for this agent, or remove the current file if no other "+
		"agent uses it",
		fmt.Errorf("the key file %s belongs to %s, but this agent is %s", k.cfg.Path, k.file.SPIFFEID, o.ID))
}
