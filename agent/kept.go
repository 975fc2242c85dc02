package agent

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/agent/pace"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/retry"
)

// kept is the on-disk state of an agent that joined by a token. It readmits the agent when its SVID is gone: after a
// reboot, which empties the state folder, or after a long outage. The key is on disk before any member learns its
// public half. SVIDs and their keys are never stored here.
type kept struct {
	path string       // empty: there is none
	wake retry.Signal // something changed

	// Owned by Run, and then by runKeeper. Only they use the disk, so a hanging disk blocks nothing else.
	lock io.Closer // nil: the file is not this agent's

	mu     sync.Mutex // guards what follows
	key    *ecdsa.PrivateKey
	public []byte
	file   keyFile
	why    string // why the key will not readmit the agent, and what to do
	lost   string // why the last write failed
	stored string // file.SPIFFEID as the disk has it
	// These fields are used while a join token gives the agent a new identity; see beginJoin.
	joining []byte       // SHA-256 of the token's secret; nil: none does
	next    *lastingKey  // that of file.Next; nil: it is not on the disk
	tried   retry.Signal // the attempt to create next has finished
}

// retryKeep is when the disk is tried again.
const retryKeep = time.Minute

// open loads the key file, or creates it. After an error the agent continues without a lasting key.
func (k *kept) open() error {
	if k.path == "" || k.opened() {
		return nil
	}
	f, key, err := k.loadFile()
	k.mu.Lock()
	defer k.mu.Unlock()
	if err != nil {
		return k.disableKey(
			"Name a file on a disk that its user can write, and no other agent uses (key_file), or none", err)
	}
	if k.public, err = identity.LastingKey(&key.PublicKey); err != nil {
		return err
	}
	k.file, k.key, k.why, k.stored = *f, key, "", f.SPIFFEID
	if f.Next != nil {
		k.next, err = f.Next.parse()
	}
	return err
}

// disableKey makes the agent continue without a lasting key. The caller holds mu.
func (k *kept) disableKey(do string, why error) error {
	k.key, k.public, k.next = nil, nil, nil
	k.why = fmt.Sprintf("this agent has no lasting key: after a reboot, or an outage that is longer than its SVID's "+
		"life, it will need a new join token. %s. %v", do, why)
	return errors.New(k.why)
}

func (k *kept) opened() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.key != nil
}

func (k *kept) loadFile() (*keyFile, *ecdsa.PrivateKey, error) {
	if err := k.makeDir(); err != nil {
		return nil, nil, err
	}
	if k.lock == nil {
		lock, err := durable.Lock(k.path + ".lock")
		if err != nil {
			return nil, nil, err
		}
		k.lock = lock
	}
	f, key, err := readKeyFile(k.path)
	if errors.Is(err, fs.ErrNotExist) {
		f, key, err = makeKeyFile(k.path)
	}
	if err != nil { // never overwrite an unreadable file
		return nil, nil, fmt.Errorf("the key file %s: %w (move it away if no agent needs it)", k.path, err)
	}
	return f, key, nil
}

func (k *kept) makeDir() error {
	dir := filepath.Dir(k.path)
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return durable.PrivateDir(dir)
}

func makeKeyFile(path string) (*keyFile, *ecdsa.PrivateKey, error) {
	pair, err := KeyP256.makePair()
	if err != nil {
		return nil, nil, err
	}
	data, err := encodeKeyFile(&keyFile{Version: stateVersion, Key: pair.private})
	if err != nil {
		return nil, nil, err
	}
	defer clear(data)
	if err := durable.WriteFile(path, data, 0o600); err != nil {
		return nil, nil, err
	}
	return parseKeyFile(data)
}

func (k *kept) close() {
	if k.lock != nil {
		k.lock.Close()
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.key, k.public, k.next = nil, nil, nil
}

// publicKey returns the public key to send to members, or nil.
func (k *kept) publicKey() []byte {
	k.mu.Lock()
	defer k.mu.Unlock()
	if key := k.present(); key != nil {
		return key.public
	}
	return nil
}

// present returns the key of the agent's current identity, or of the next one during a join. The caller holds mu.
func (k *kept) present() *lastingKey {
	if k.joining != nil {
		return k.next
	}
	if k.key == nil {
		return nil
	}
	return &lastingKey{key: k.key, public: k.public}
}

// id returns the agent ID under which the key is recorded; empty: none.
func (k *kept) id() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.key == nil {
		return ""
	}
	return k.file.SPIFFEID
}

// storedID is like id, but returns the value on disk, which the next start will see.
func (k *kept) storedID() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.key == nil {
		return ""
	}
	return k.stored
}

// spent reports whether a join token is known to be spent.
func (k *kept) spent(secret string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.key != nil && secret != "" && bytes.Equal(k.file.Spent, node.HashSecret(secret))
}

// answered records whether a member has put the key on record.
func (k *kept) answered(s *nodev1.AgentSVID) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.key == nil {
		return
	}
	k.why = s.KeyRefused
	if s.KeyOnRecord {
		k.commitJoin()
		k.file.SPIFFEID = s.SpiffeId
	}
	k.wake.Notify()
}

// spend notes that a join token need not be shown again.
func (k *kept) spend(secret string) {
	if secret == "" {
		return
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.file.Spent = node.HashSecret(secret)
	if k.joining == nil {
		k.file.Next, k.next = nil, nil
	}
	k.wake.Notify()
}

// credential returns the credential that readmits the agent, or nil. secret belongs to a join token that the agent may
// have spent without getting the response. If it is empty, the agent names itself by its ID.
func (k *kept) credential(secret string) Credential {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.key == nil {
		return nil
	}
	if secret == "" {
		if k.file.SPIFFEID == "" {
			return nil
		}
		return &lastingKey{key: k.key, public: k.public, name: k.file.SPIFFEID}
	}
	c := k.present()
	if c == nil {
		return nil
	}
	return &lastingKey{key: c.key, public: c.public, name: secret, isSecret: true}
}

// completeFromKeyFile completes the configuration from the key file of an earlier run. The file with the join token may
// be gone, and the authority of the token's pin may have been retired.
func (c *Config) completeFromKeyFile() (*trust, string) {
	if c.KeyFile == "" {
		return nil, ""
	}
	f, _, err := readKeyFile(c.KeyFile)
	if err != nil {
		return nil, "" // Run says so
	}
	t := f.trust()
	if t != nil && !c.TrustDomain.IsZero() && t.td != c.TrustDomain {
		return nil, ""
	}
	if len(c.Servers) == 0 {
		c.Servers = f.Members
	}
	if c.Pin == "" && c.Bundle == nil && c.Roots == nil {
		c.Pin = f.Pin
	}
	return t, f.Pin
}

// openKept opens the key file. If that fails, the agent continues without a lasting key.
func (a *Agent) openKept() {
	if err := a.kept.open(); err != nil {
		a.log.Warn("the agent has no lasting key", "error", err)
	} else if memory, err := durable.OnMemory(filepath.Dir(a.kept.path)); err == nil && memory && a.kept.path != "" {
		a.log.Warn("the agent's lasting key is on a tmpfs: it will be gone after a reboot, "+
			"and the agent need a new join token", "key_file", a.kept.path)
	}
}

// resume combines the key file with the state folder. It runs after both were read, and before anything else.
func (a *Agent) resume(now time.Time) {
	if err := a.checkKeyFileOwner(); err != nil {
		a.log.Warn("the agent has no lasting key", "error", err)
	}
	a.kept.mu.Lock()
	members, id := a.kept.file.Members, a.kept.file.SPIFFEID
	a.kept.mu.Unlock()
	if a.members.Load() == nil && a.before != nil {
		a.setMembers(members)
	}
	// after a reboot or a lost state folder, the SVIDs handed out earlier are unknown
	if a.own.Load() == nil && id != "" {
		a.cache.markUsesUnknown(now)
	}
	a.registerKeySoon(now)
}

// keySoon is the period within which an agent registers an unrecorded lasting key. It spreads the load after a rolling
// upgrade.
const keySoon = time.Minute

// registerKeySoon moves the renewal of the agent's SVID forward if its lasting key is not on record. The renewal
// registers the key, which must happen before the next reboot.
func (a *Agent) registerKeySoon(now time.Time) {
	o := a.own.Load()
	if o == nil || a.kept.publicKey() == nil || a.kept.id() == o.id.String() {
		return
	}
	sooner := *o
	if at := now.Add(pace.Spread(min(keySoon, o.notAfter.Sub(now)/10))); at.Before(o.renewAt) {
		sooner.renewAt = at
		if a.own.CompareAndSwap(o, &sooner) {
			a.ownSooner.Notify()
		}
	}
}

// runKeeper keeps the key file up to date for the next start. It also retries a key file that could not be opened at
// the start.
func (a *Agent) runKeeper(ctx context.Context) error {
	if a.kept.path == "" {
		return nil
	}
	again := time.NewTicker(retryKeep)
	defer again.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-a.kept.wake:
		case <-again.C:
			if !a.kept.opened() && a.kept.open() == nil && a.checkKeyFileOwner() == nil {
				a.log.Info("the agent's lasting key can be kept now")
				a.registerKeySoon(wall())
			}
		}
		a.makeNext()
		a.saveKeyFile()
	}
}

// saveKeyFile writes the key file if it is out of date or missing, and reports whether it is current now. Bundles and
// members rarely change, so this does not wear the disk.
func (a *Agent) saveKeyFile() bool {
	k := a.kept
	if !k.opened() {
		return false
	}
	k.mu.Lock()
	k.file.Pin = a.contactPin()
	if t := a.newest(); t != nil {
		b := bundleToJSON(t.own)
		k.file.Bundle = &b
	}
	if m := a.members.Load(); m != nil {
		k.file.Members = slices.Sorted(slices.Values(*m)) // members list themselves in any order
	}
	data, err := encodeKeyFile(&k.file)
	id := k.file.SPIFFEID
	k.mu.Unlock()
	defer clear(data)
	if err == nil {
		err = k.write(data)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.lost = ""; err == nil {
		k.stored = id
	} else {
		a.log.Error("could not write the agent's key file: trying again. After a reboot it may not be let in",
			"path", k.path, "error", err)
		k.lost = fmt.Sprintf("the agent's key file could not be written: "+
			"after a reboot it may need a new join token. It is tried again each minute: %v", err)
	}
	return err == nil
}

func (k *kept) write(data []byte) error {
	there, err := durable.ReadPrivateFile(k.path, maxStateFile)
	defer clear(there)
	if err == nil && bytes.Equal(there, data) {
		return nil
	}
	if err := k.makeDir(); err != nil {
		return err
	}
	return durable.WriteFile(k.path, data, 0o600)
}
