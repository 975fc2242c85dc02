package state

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/agent/internal/trust"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
)

// KeyFileConfig configures a KeyFile. All fields except Path and Instance are mandatory. The functions must not block,
// and only KeyAdded may call the KeyFile.
type KeyFileConfig struct {
	Path string // empty: the agent has no key file
	Log  *slog.Logger
	// Instance says that the agent is a cloud instance's, which shows the key with its platform's token.
	Instance bool
	// Cluster returns what the next start needs to find and verify members. A nil result keeps the stored value.
	Cluster func() (pin string, t *trust.Bundles, members []string)
	// Own returns the agent's own SVID, or nil.
	Own func() *trust.AgentSVID
	// KeyAdded is called when Run has stored a key that members may not know yet.
	KeyAdded func()
}

// KeyFile is the on-disk state of an agent that joined by a token. It readmits the agent when its SVID is gone: after a
// reboot, which empties the state folder, or after a long outage. The key is on disk before any member learns its
// public half. SVIDs and their keys are never stored here.
type KeyFile struct {
	cfg  KeyFileConfig
	wake retry.Signal // something changed

	// Owned by Open, and then by Run. Only they use the disk, so a hanging disk blocks nothing else.
	lock io.Closer // nil: the file is not this agent's

	mu           sync.Mutex // guards what follows
	key          *ecdsa.PrivateKey
	public       []byte
	file         KeyRecord
	keyProblem   string // why the key will not readmit the agent, and what to do
	writeProblem string // why the last write failed
	stored       string // file.SPIFFEID as the disk has it
	// These fields are used while a join token gives the agent a new identity; see BeginJoin.
	joining []byte       // SHA-256 of the token's secret; nil: none does
	next    *LastingKey  // that of file.Next; nil: it is not on the disk
	tried   retry.Signal // the attempt to create next has finished
}

// NewKeyFile returns a KeyFile that is not open yet.
func NewKeyFile(cfg KeyFileConfig) *KeyFile {
	return &KeyFile{cfg: cfg, wake: retry.NewSignal(), tried: retry.NewSignal()}
}

// Changed schedules a write, because the result of KeyFileConfig.Cluster has changed.
func (k *KeyFile) Changed() { k.wake.Notify() }

// LastRun returns the agent ID and the members that the file holds, even if its key cannot be used.
func (k *KeyFile) LastRun() (id string, members []string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.file.SPIFFEID, k.file.Members
}

// Problems tells an operator why the key might not readmit the agent.
func (k *KeyFile) Problems() []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.DeleteFunc([]string{k.keyProblem, k.writeProblem}, func(s string) bool { return s == "" })
}

// RetryKeyFile is how often a key file that could not be opened or written is tried again.
const RetryKeyFile = time.Minute

// tryOpen loads the key file, or creates it. After an error the agent continues without a lasting key.
func (k *KeyFile) tryOpen() error {
	if k.cfg.Path == "" || k.opened() {
		return nil
	}
	f, key, err := k.loadFile()
	k.mu.Lock()
	defer k.mu.Unlock()
	if err != nil {
		return k.disableKey(
			"Set key_file to a path on disk that the agent's user can write and no other agent uses, or to none", err)
	}
	if k.public, err = identity.LastingKey(&key.PublicKey); err != nil {
		return err
	}
	k.file, k.key, k.keyProblem, k.stored = *f, key, "", f.SPIFFEID
	if f.Next != nil {
		k.next, err = f.Next.parse()
	}
	return err
}

// disableKey makes the agent continue without a lasting key. The caller holds mu.
func (k *KeyFile) disableKey(do string, why error) error {
	k.key, k.public, k.next = nil, nil, nil
	effect := "it will need a new join token after a reboot, or after an outage that outlasts its SVID"
	if k.cfg.Instance {
		effect, do = "it cannot attest", strings.TrimSuffix(do, ", or to none")
	}
	k.keyProblem = fmt.Sprintf("this agent has no persistent key, so %s. %s. Cause: %v", effect, do, why)
	return errors.New(k.keyProblem)
}

// remedy is what the agent needs after it has lost its key.
func (k *KeyFile) remedy() string {
	if k.cfg.Instance {
		return "to be evicted with \"countersign agent evict ID\""
	}
	return "a new join token"
}

func (k *KeyFile) opened() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.key != nil
}

func (k *KeyFile) loadFile() (*KeyRecord, *ecdsa.PrivateKey, error) {
	if err := makeDirOf(k.cfg.Path); err != nil {
		return nil, nil, err
	}
	if k.lock == nil {
		lock, err := durable.Lock(k.cfg.Path + ".lock")
		if err != nil {
			return nil, nil, err
		}
		k.lock = lock
	}
	f, key, err := ReadKeyFile(k.cfg.Path)
	if errors.Is(err, fs.ErrNotExist) {
		f, key, err = makeKeyFile(k.cfg.Path)
	}
	if err != nil { // never overwrite an unreadable file
		return nil, nil, fmt.Errorf("cannot use the key file %s (%w). If no agent needs that file, move it away",
			k.cfg.Path, err)
	}
	return f, key, nil
}

func makeDirOf(file string) error {
	dir := filepath.Dir(file)
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return durable.PrivateDir(dir)
}

func makeKeyFile(path string) (*KeyRecord, *ecdsa.PrivateKey, error) {
	pair, err := trust.NewP256Key()
	if err != nil {
		return nil, nil, err
	}
	data, err := encodeKeyFile(&KeyRecord{Version: stateVersion, Key: pair.Private})
	if err != nil {
		return nil, nil, err
	}
	defer clear(data)
	if err := durable.WriteFile(path, data, 0o600); err != nil {
		return nil, nil, err
	}
	return parseKeyFile(data)
}

// Close releases the file. Call it after Run has returned.
func (k *KeyFile) Close() {
	if k.lock != nil {
		k.lock.Close()
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.key, k.public, k.next = nil, nil, nil
}

// PublicKey returns the public key to send to members, or nil.
func (k *KeyFile) PublicKey() []byte {
	k.mu.Lock()
	defer k.mu.Unlock()
	if key := k.currentKey(); key != nil {
		return key.Public
	}
	return nil
}

// Key returns the key whose public half PublicKey returns, or nil.
func (k *KeyFile) Key() *LastingKey {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.currentKey()
}

// currentKey returns the key of the agent's current identity, or of the next one during a join. The caller holds mu.
func (k *KeyFile) currentKey() *LastingKey {
	if k.joining != nil {
		return k.next
	}
	if k.key == nil {
		return nil
	}
	return &LastingKey{Private: k.key, Public: k.public}
}

// ID returns the agent ID under which the key is recorded; empty: none.
func (k *KeyFile) ID() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.key == nil {
		return ""
	}
	return k.file.SPIFFEID
}

// StoredID is like id, but returns the value on disk, which the next start will see.
func (k *KeyFile) StoredID() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.key == nil {
		return ""
	}
	return k.stored
}

// Spent reports whether a join token is known to be spent.
func (k *KeyFile) Spent(secret string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.key != nil && secret != "" && bytes.Equal(k.file.Spent, node.HashSecret(secret))
}

// SpentAnother reports whether the last join token that the agent has used is known, and has another secret.
func (k *KeyFile) SpentAnother(secret string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	last := k.file.Spent
	if k.joining != nil { // see CheckOwner
		last = k.joining
	}
	return k.key != nil && len(last) > 0 && !bytes.Equal(last, node.HashSecret(secret))
}

// RecordResponse records whether a member has put the key on record.
func (k *KeyFile) RecordResponse(s *nodev1.AgentSVID) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.key == nil {
		return
	}
	k.keyProblem = s.KeyRefused
	if s.KeyOnRecord {
		k.commitJoin()
		k.file.SPIFFEID = s.SpiffeId
	}
	k.wake.Notify()
}

// Spend notes that a join token need not be shown again.
func (k *KeyFile) Spend(secret string) {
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

// Credential returns the key that readmits the agent (nil: none), and the name to present with it. secret belongs to a
// join token that the agent may have spent without getting the response. If it is empty, the name is the agent's ID.
func (k *KeyFile) Credential(secret string) (key *LastingKey, name string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	switch {
	case k.key == nil, secret == "" && k.file.SPIFFEID == "":
		return nil, ""
	case secret == "":
		return &LastingKey{Private: k.key, Public: k.public}, k.file.SPIFFEID
	}
	return k.currentKey(), secret
}

// Open opens the key file. If that fails, the agent continues without a lasting key.
func (k *KeyFile) Open() {
	if err := k.tryOpen(); err != nil {
		k.cfg.Log.Warn("the agent has no persistent key, so it may need a new join token after a reboot. Check "+
			"key_file",
			"error", err)
	} else if memory, err := durable.OnMemory(filepath.Dir(k.cfg.Path)); err == nil && memory && k.cfg.Path != "" {
		k.cfg.Log.Warn("the agent's persistent key is on a tmpfs and will be lost at a reboot. The agent will then "+
			"need "+k.remedy(), "key_file", k.cfg.Path)
	}
}

// Run keeps the key file up to date for the next start. It also retries a key file that could not be opened at
// the start.
func (k *KeyFile) Run(ctx context.Context) error {
	if k.cfg.Path == "" {
		return nil
	}
	again := time.NewTicker(RetryKeyFile)
	defer again.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-k.wake:
		case <-again.C:
			if !k.opened() && k.tryOpen() == nil && k.CheckOwner() == nil {
				k.cfg.Log.Info("the key file is now usable, so the agent has a persistent key")
				k.cfg.KeyAdded()
			}
		}
		k.makeNext()
		k.Save()
	}
}

// Save writes the key file if it is out of date or missing, and reports whether it is current now. Bundles and
// members rarely change, so this does not wear the disk.
func (k *KeyFile) Save() bool {
	if !k.opened() {
		return false
	}
	k.mu.Lock()
	pin, t, members := k.cfg.Cluster()
	k.file.Pin = pin
	if t != nil {
		b := bundleToJSON(t.Own)
		k.file.Bundle = &b
	}
	if members != nil {
		k.file.Members = slices.Sorted(slices.Values(members)) // members list themselves in any order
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
	if k.writeProblem = ""; err == nil {
		k.stored = id
	} else {
		k.cfg.Log.Error("could not write the agent's key file: trying again. Until then, "+
			"a reboot may lock the agent out",
			"path", k.cfg.Path, "error", err)
		k.writeProblem = fmt.Sprintf("the agent's key file could not be written, so after a reboot the agent may "+
			"need %s. The write is retried every minute. Cause: %v", k.remedy(), err)
	}
	return err == nil
}

func (k *KeyFile) write(data []byte) error {
	there, err := durable.ReadPrivateFile(k.cfg.Path, maxStateFile)
	defer clear(there)
	if err == nil && bytes.Equal(there, data) {
		return nil
	}
	if err := makeDirOf(k.cfg.Path); err != nil {
		return err
	}
	return durable.WriteFile(k.cfg.Path, data, 0o600)
}
