// Package publish keeps the OIDC discovery document and the JWT keys in a bucket, for verifiers that cannot reach the
// members. It tells a rotation since when the bucket has had a key, and does the same for the copies of the bundle that
// the leader's controllers write into Kubernetes.
//
// Every member compares the bucket with its own state, and writes what differs. So each knows since when the bucket has
// had a key, and a new leader needs no handover. A member writes only after a leader has confirmed its state. A write
// that is overtaken on its way is repaired by that member's next pass or, if it crashes, by the others' next check.
package publish

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/cluster/backup/bucket"
)

const (
	requestTimeout = 20 * time.Second
	// checkEvery bounds how long a change by somebody else stays unnoticed. A bucket announces none.
	checkEvery = 5 * time.Minute
	maxRead    = 1 << 20
)

// errBehind means that the bucket may be newer than this member's state.
var errBehind = errors.New("the upload of the OIDC documents is delayed, because this member cannot confirm that it " +
	"has the latest trust bundle")

// Config is what a Publisher needs. OIDC must have passed the configuration's checks, and name a bucket.
type Config struct {
	OIDC config.OIDC
	// Bundle must return the same pointer until the bundle changes.
	Bundle func() *identity.Bundle
	// ReadBarrier must fail unless Bundle then has every acknowledged change.
	ReadBarrier func(context.Context) error
	Log         *slog.Logger
}

// Publisher uploads the documents.
type Publisher struct {
	cfg  Config
	wake retry.Signal

	// Run owns these.
	buckets certfile.Follower[*bucket.Bucket]
	bucket  *bucket.Bucket // of this pass
	keys    []byte         // the key set that the last complete pass found in the bucket

	mu     sync.Mutex
	record // of the bucket, by key ID
}

// New starts nothing.
func New(cfg Config) *Publisher {
	p := &Publisher{cfg: cfg, wake: retry.NewSignal()}
	p.buckets.Load = input.Roots("oidc.publish.ca_file", cfg.OIDC.Publish.CAFile)
	p.buckets.Build = func(roots *x509.CertPool) (*bucket.Bucket, error) { return open(cfg.OIDC.Publish, roots) }
	return p
}

// Wake reports that the bundle may have changed.
func (p *Publisher) Wake() { p.wake.Notify() }

// Run publishes until ctx ends.
func (p *Publisher) Run(ctx context.Context) {
	backoff := retry.Backoff{Min: 500 * time.Millisecond, Max: 30 * time.Second}
	publish := task.Task{
		Name: "publish the OIDC documents", ReportedBy: "issuing", Log: p.cfg.Log,
		Message: "cannot publish the OIDC documents; trying again", Backoff: backoff, Jitter: true, Wake: p.wake,
	}
	publish.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		err := p.pass(ctx)
		if errors.Is(err, errBehind) {
			return retry.Jitter(backoff.Next()), nil
		}
		backoff.Reset()
		return retry.Jitter(checkEvery), err
	})
}

// Uploaded returns for how long the bucket has had a JWT key, or why it may not have it.
func (p *Publisher) Uploaded(keyID string) (time.Duration, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.age(keyID)
}

// Degraded explains why the bucket may be out of date. A nil Publisher has nothing to explain.
func (p *Publisher) Degraded() []string {
	if p == nil {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.fault == nil {
		return nil
	}
	return []string{
		"the bucket of oidc.publish may lack a new JWT key, or still have a revoked one: " + p.fault.Error(),
	}
}

// pass brings the bucket up to date once.
func (p *Publisher) pass(ctx context.Context) error {
	b := p.cfg.Bundle()
	if len(b.JWT) == 0 { // a new cluster; an empty key set would only be cached
		return nil
	}
	err := p.upload(ctx, b)
	if errors.Is(err, errBehind) { // no fault of the bucket, and the member's status reports a missing leader
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.fault = err; err != nil {
		return err
	}
	p.confirm(slices.Collect(maps.Keys(b.JWT)), time.Now())
	return nil
}

func (p *Publisher) upload(ctx context.Context, b *identity.Bundle) error {
	discovery, keys, err := federation.OIDCDocuments(p.cfg.OIDC.Issuer, b)
	if err != nil {
		return err
	}
	// Here and not in New, so that a member starts even if ca_file is not right yet.
	if p.bucket, err = p.buckets.Get(); err != nil {
		return err
	}
	// The keys go first, because the discovery document points to them.
	if err := p.ensure(ctx, b, federation.KeysPath, keys, p.keys); err != nil {
		return err
	}
	p.keys = keys
	return p.ensure(ctx, b, federation.DiscoveryPath, discovery, discovery)
}

// ensure makes a file hold want, and reads it back. If it held neither that nor the previous version, verifiers may
// have cached anything, so the time of every key starts again.
func (p *Publisher) ensure(ctx context.Context, b *identity.Bundle, path string, want, previous []byte) error {
	name := strings.TrimPrefix(path, "/")
	// Any error leads to a write: without the right to list, S3 denies a missing file. A write's refusal also has a
	// reason, which that of a HEAD request has not.
	have, err := p.read(ctx, name)
	if err != nil && previous != nil { // one failed request must not restart a rotation's wait
		have, err = p.read(ctx, name)
	}
	if err == nil && bytes.Equal(have, want) {
		return nil
	}
	confirm, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if p.cfg.ReadBarrier(confirm) != nil || p.cfg.Bundle() != b {
		return errBehind
	}
	if err != nil || !bytes.Equal(have, previous) {
		p.mu.Lock()
		clear(p.since)
		p.mu.Unlock()
	}
	put, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := p.bucket.PutJSON(put, name, want, p.cfg.OIDC.MaxAge); err != nil {
		return err
	}
	if have, err = p.read(ctx, name); err != nil {
		return fmt.Errorf("reading back the uploaded document: %w", err)
	}
	if !bytes.Equal(have, want) {
		return fmt.Errorf("%s was overwritten in the bucket right after this member uploaded it. Use the same oidc "+
			"settings on every member, and a separate bucket prefix for each cluster", name)
	}
	p.cfg.Log.Info("published an OIDC document", "name", name)
	return nil
}

func (p *Publisher) read(ctx context.Context, name string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	o, err := p.bucket.Open(ctx, name)
	if err != nil {
		return nil, err
	}
	defer o.Close()
	return io.ReadAll(io.LimitReader(o, maxRead))
}

func open(c config.OIDCPublish, roots *x509.CertPool) (*bucket.Bucket, error) {
	at, err := config.ParseBucket(c.Bucket)
	if err != nil {
		return nil, err
	}
	conf := bucket.Config{
		Endpoint: at.Endpoint, Region: at.Region, Name: at.Name, Prefix: strings.TrimPrefix(at.Prefix+"/", "/"),
		Key: func() (bucket.Key, error) { return bucket.FindKey(c.CredentialsFile, os.Getenv) }, Roots: roots,
	}
	return bucket.New(conf)
}
