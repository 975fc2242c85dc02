// Package transit lets workloads use keys that they never hold, and lets admins manage those keys. A key is the sealed
// record transit/NAME of package secrets, whose policies apply. secrets/transit has the cryptography.
package transit

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/transit"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/secrets/secretcache"
)

const (
	cachedKeys = 256
	// attempts bounds the retries after a key changed during a call.
	attempts = 3
)

// Config is what a Service needs.
type Config struct {
	TrustDomain spiffeid.TrustDomain
	Now         func() time.Time
	State       State
	Gate        Gate
	Records     Records
	Copies      *secretcache.Service
	// ReadBarrier must return only once this member has every acknowledged write.
	ReadBarrier func(context.Context) error
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	Secret(name string) (*secret.Secret, error)
}

// Gate decides and records the uses of keys. *secrets.Service implements it.
type Gate interface {
	Authorize(p secrets.Principal, name string, c secret.Capability) (secrets.Grant, error)
	// Record must fail unless the record is durable and the grant still holds.
	Record(ctx context.Context, g secrets.Grant, action audit.Action, details ...audit.Detail) (audit.Event, error)
}

// Records keeps the sealed keys. *secrets.Service implements it.
type Records interface {
	LoadInternal(name string) (value []byte, id string, err error)
	// StoreInternal must fail with secret.ErrConflict unless ifID is the record's ID, or is empty for a new record.
	StoreInternal(ctx context.Context, name string, value []byte, ifID string) (id string, err error)
	DeleteInternal(ctx context.Context, name, ifID string) error
}

// Service performs the workloads' operations, and serves the admins' Transit API.
type Service struct {
	cfg    Config
	opened *lru.Cache[string, openKey] // by the key's name
	podCA  string                      // see podCAFile
}

type openKey struct {
	*transit.Key
	id string // of the record that it was opened from
}

// New starts nothing.
func New(cfg Config) *Service {
	opened, _ := lru.New[string, openKey](cachedKeys) // fails only for a size below 1
	return &Service{cfg: cfg, opened: opened, podCA: podCAFile}
}

// Apply drops changed and deleted keys from memory. No answer depends on it, because open looks at the state.
func (s *Service) Apply(changes []identity.Change) {
	for _, c := range changes {
		if name, ok := strings.CutPrefix(c.Secret, secret.TransitPrefix); ok {
			s.opened.Remove(name)
		} else if c.Reset {
			s.opened.Purge()
		}
	}
}

// open returns a key as the state has it now.
func (s *Service) open(name string) (openKey, error) {
	if err := checkName(name); err != nil {
		return openKey{}, err
	}
	record, err := s.cfg.State.Secret(secret.TransitPrefix + name)
	if err != nil {
		return openKey{}, explain(name, err)
	}
	if key, ok := s.opened.Get(name); ok && key.id == record.LastID {
		return key, nil
	}
	key, err := s.load(name)
	if err == nil {
		s.opened.Add(name, key)
	}
	return key, err
}

// load opens a key without the cache.
func (s *Service) load(name string) (openKey, error) {
	if err := checkName(name); err != nil {
		return openKey{}, err
	}
	data, id, err := s.cfg.Records.LoadInternal(secret.TransitPrefix + name)
	if err != nil {
		return openKey{}, explain(name, err)
	}
	defer clear(data)
	key, err := transit.Parse(s.cfg.TrustDomain.Name(), name, data)
	return openKey{key, id}, err
}

func checkName(name string) error {
	if name == "" || strings.HasPrefix(name, secret.TransitPrefix) {
		return fmt.Errorf("%w: the transit key name is invalid. It must not be empty or start with %s",
			identity.ErrInvalid, secret.TransitPrefix)
	}
	return secret.CheckName(secret.TransitPrefix + name)
}

func explain(name string, err error) error {
	if errors.Is(err, identity.ErrNotFound) {
		return fmt.Errorf("%w: there is no transit key %s. To list the keys, run: `countersign transit list`",
			identity.ErrNotFound, name)
	}
	return err
}

// Use implements secrets.Transit. Neither its audit records nor its errors hold any input or output.
func (s *Service) Use(ctx context.Context, p secrets.Principal,
	req *secretv1.TransitRequest) (*secretv1.TransitResponse, error) {
	if err := checkRequest(req); err != nil {
		return nil, err
	}
	if req.Operation == random { // it uses no key and reveals nothing, so it needs no policy and no record
		out, err := transit.Random(req.Length)
		return &secretv1.TransitResponse{Output: out}, err
	}
	grant, err := s.cfg.Gate.Authorize(p, secret.TransitPrefix+req.Key, secret.Capability(req.Operation))
	if err != nil {
		return nil, err
	}
	named := namedVersion(req)
	key, err := s.open(req.Key)
	if errors.Is(err, identity.ErrNotFound) || err == nil && max(named, req.Kms.GetSeenVersion()) > key.Newest() {
		// Another member may have just made the key or the version.
		if err := s.cfg.ReadBarrier(ctx); err != nil {
			return nil, fmt.Errorf("asking the leader for the newest state of transit key %s: %w", req.Key, err)
		}
		key, err = s.open(req.Key)
	}
	if err == nil || errors.Is(err, identity.ErrNotFound) {
		s.reportLost(ctx, grant, key.Key, req)
	}
	if err != nil {
		return nil, err
	}
	for range attempts {
		if req.Kms != nil && grant.Capability == secret.Encrypt {
			if key, err = s.admitProvider(ctx, grant, key, req); err != nil {
				return nil, err
			}
		}
		version := named
		if version == 0 {
			version = key.Newest()
		}
		_, err := s.cfg.Gate.Record(ctx, grant, audit.UseTransit, audit.Detail{Key: "operation", Value: req.Operation},
			audit.Detail{Key: "version", Value: strconv.FormatUint(uint64(version), 10)})
		if err != nil {
			return nil, err
		}
		// The disk may have taken seconds, in which the key was deleted or rotated, or its minimum raised.
		if key, err = s.open(req.Key); err != nil {
			return nil, err
		}
		unmarked := req.Kms != nil && grant.Capability == secret.Encrypt && !key.Kubernetes() // it was created again
		if !unmarked && (named != 0 || key.Newest() == version) {
			return perform(key.Key, req)
		}
	}
	return nil, fmt.Errorf("%w: transit key %s kept changing during the request. Try again",
		identity.ErrUnavailable, req.Key)
}

// random is the only operation that is not a capability.
const random = "random"

// checkRequest refuses fields that the operation would ignore. A caller who gives a context to sign would otherwise
// believe that the signature is bound to it.
func checkRequest(req *secretv1.TransitRequest) error {
	c := secret.Capability(req.Operation)
	var fault string
	switch c {
	case secret.Encrypt, secret.Decrypt, secret.Sign, secret.Verify, secret.HMAC, random:
	default:
		return fmt.Errorf("%w: unknown operation, expected encrypt, decrypt, sign, verify, hmac or random",
			identity.ErrInvalid)
	}
	switch {
	case len(req.Context) > 0 && c != secret.Encrypt && c != secret.Decrypt:
		fault = "context"
	case req.Kms != nil && c != secret.Encrypt && c != secret.Decrypt:
		fault = "kms"
	case req.Proof != "" && c != secret.Verify:
		fault = "proof"
	case c == random && (req.Key != "" || len(req.Input) > 0):
		fault = "key and no input"
	case c == random:
		return nil
	default:
		return checkName(req.Key)
	}
	return fmt.Errorf("%w: the operation %s takes no %s", identity.ErrInvalid, c, fault)
}

// namedVersion is the version that the request's ciphertext or proof names, or 0.
func namedVersion(req *secretv1.TransitRequest) uint32 {
	if secret.Capability(req.Operation) == secret.Decrypt {
		return transit.VersionOf(string(req.Input))
	}
	return transit.VersionOf(req.Proof)
}

func perform(key *transit.Key, req *secretv1.TransitRequest) (_ *secretv1.TransitResponse, err error) {
	res := &secretv1.TransitResponse{KeyVersion: key.Newest()}
	var text string
	switch secret.Capability(req.Operation) {
	case secret.Encrypt:
		text, err = key.Encrypt(req.Input, req.Context)
	case secret.Sign:
		text, err = key.Sign(req.Input)
	case secret.HMAC:
		text, err = key.HMAC(req.Input)
	case secret.Decrypt:
		res.Output, res.KeyVersion, err = key.Decrypt(string(req.Input), req.Context)
	case secret.Verify:
		res.Valid, res.KeyVersion, err = key.Verify(req.Input, req.Proof)
	}
	if err == nil && req.Kms != nil {
		res.KeyFingerprint, err = key.Fingerprint(res.KeyVersion)
	}
	if err == nil && req.Kms != nil {
		var created time.Time
		created, _, err = key.Describe(res.KeyVersion)
		res.KeyCreatedAt = api.TimeToWire(created)
	}
	if err != nil {
		return nil, err
	}
	res.Output = append(res.Output, text...)
	return res, nil
}
