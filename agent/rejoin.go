package agent

import (
	"context"
	"crypto/sha256"
	"fmt"
	"time"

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

func (n *nextKey) parse() (*lastingKey, error) {
	if len(n.Token) != sha256.Size {
		return nil, fmt.Errorf("%w: its next key is for no join token", identity.ErrInvalid)
	}
	return parseLasting(n.Key)
}

// maxKeyWait bounds the wait for the next key to reach the disk. After that the agent joins without a key, and
// registers it later.
const maxKeyWait = 5 * time.Second

// beginJoin makes the agent send the join token's own key to members, until abortJoin is called or the key is on
// record. An agent without any record sends its existing key.
func (k *kept) beginJoin(ctx context.Context, secret string) {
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

// abortJoin is called when the token did not give the agent a new identity.
func (k *kept) abortJoin() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.joining = nil
}

// commitJoin puts the next key in the place of the one before. The caller holds mu.
func (k *kept) commitJoin() {
	if k.joining != nil && k.next != nil {
		k.key, k.public, k.file.Key = k.next.key, k.next.public, k.file.Next.Key
	}
	k.joining, k.next, k.file.Next = nil, nil, nil
}

// makeNext creates the key that beginJoin waits for. The key is on disk before any member learns it.
func (a *Agent) makeNext() {
	k := a.kept
	k.mu.Lock()
	token := k.joining
	needed := token != nil && k.next == nil && k.key != nil
	k.mu.Unlock()
	if !needed {
		return
	}
	defer k.tried.Notify()
	pair, err := KeyP256.makePair()
	if err != nil {
		a.log.Error("could not make a lasting key", "error", err)
		return
	}
	n := &nextKey{Key: pair.private, Token: token}
	key, err := n.parse()
	if err != nil {
		a.log.Error("could not make a lasting key", "error", err)
		return
	}
	k.mu.Lock()
	k.file.Next = n
	k.mu.Unlock()
	if !a.saveKeyFile() {
		return
	}
	k.mu.Lock()
	if k.file.Next == n {
		k.next = key
	}
	k.mu.Unlock()
	a.registerKeySoon(wall()) // if the agent was admitted without it
}

// checkKeyFileOwner compares the key file with the agent's restored SVID. It releases a file that belongs to another
// agent.
func (a *Agent) checkKeyFileOwner() error {
	k, o := a.kept, a.own.Load()
	k.mu.Lock()
	defer k.mu.Unlock()
	if o == nil || k.key == nil || k.file.SPIFFEID == "" || k.file.SPIFFEID == o.id.String() {
		return nil
	}
	if k.next != nil { // the agent got a new identity, but stopped before it could record that
		k.joining = k.file.Next.Token
		return nil
	}
	k.lock.Close()
	k.lock = nil
	return k.disableKey("Name a file of its own (key_file), or remove this one if no other agent uses it",
		fmt.Errorf("the key file %s is that of %s, and this is %s", k.path, k.file.SPIFFEID, o.id))
}
