package transit

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/secrets/transit"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/secrets/secretcache"
)

// This file guards the keys that encrypt for a Kubernetes API server, because such a cluster is lost with its key. The
// key is marked before its first such ciphertext. The mark is part of the key's record, so a change that did not see it
// fails its compare-and-set.

// podCAFile is where the kubelet gives a pod the CA certificates of its API server.
const podCAFile = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"

// admitProvider refuses a KMS provider that must not depend on this member, and returns the key with its mark. Only
// the first call for a key writes.
func (s *Service) admitProvider(ctx context.Context, g secrets.Grant, key openKey,
	req *secretv1.TransitRequest) (openKey, error) {
	if err := s.checkOutside(req.Kms.ClusterCas); err != nil || key.Kubernetes() {
		return key, err
	}
	if key.Type() != transit.AES256GCM {
		return key, fmt.Errorf("%w: transit key %s is of type %s, which cannot encrypt. Use a key of type %s",
			identity.ErrInvalid, req.Key, key.Type(), transit.AES256GCM)
	}
	_, err := s.cfg.Gate.Record(ctx, g, audit.UseTransit, audit.Detail{Key: "operation", Value: "mark_kubernetes"})
	if err != nil {
		return key, err
	}
	err = s.store(ctx, req.Key, key.WithKubernetes(), key.id)
	if errors.Is(err, secret.ErrConflict) { // most likely the provider of another API server came first
		err = s.cfg.ReadBarrier(ctx)
	}
	if err != nil {
		return key, fmt.Errorf("marking transit key %s as used by Kubernetes: %w", req.Key, err)
	}
	return s.open(req.Key)
}

// checkOutside refuses if this member is a pod of the cluster with these CAs, or if it cannot tell. After a restart,
// that cluster's API server would wait for the members, and the members for the API server.
func (s *Service) checkOutside(clusterCAs [][]byte) error {
	raw, err := os.ReadFile(s.podCA)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%w: the member cannot tell which Kubernetes cluster it runs in: %v",
			identity.ErrUnavailable, err)
	}
	own, err := certfile.Parse(raw)
	if err != nil {
		return fmt.Errorf("%w: the member cannot tell which Kubernetes cluster it runs in: %s: %v",
			identity.ErrUnavailable, s.podCA, err)
	}
	if len(clusterCAs) == 0 {
		return fmt.Errorf("%w: --cluster-ca is missing. Members that run in Kubernetes need it to check that they "+
			"are not the KMS for their own cluster. Pass the API server's CA certificate to \"countersign-agent "+
			"kms\" with --cluster-ca",
			identity.ErrPrecondition)
	}
	for _, c := range own {
		sum := sha256.Sum256(c.RawSubjectPublicKeyInfo)
		if slices.ContainsFunc(clusterCAs, func(ca []byte) bool { return bytes.Equal(ca, sum[:]) }) {
			return fmt.Errorf("%w: the members cannot be the KMS for the Kubernetes cluster that they run in. After "+
				"a restart, the API server and the members would wait for each other. Use members outside this cluster",
				identity.ErrPrecondition)
		}
	}
	return nil
}

// maxUsed bounds the work for a provider's list of versions.
const maxUsed = 32

// firstLost returns the first of the versions that the key, which may be nil, has not dropped and yet lacks.
func firstLost(key *transit.Key, used []*secretv1.UsedKeyVersion) *secretv1.UsedKeyVersion {
	for _, v := range used[:min(len(used), maxUsed)] {
		if key == nil || v.Version > key.Newest() {
			return v
		}
		if v.Version < key.Oldest() {
			continue
		}
		if own, err := key.Fingerprint(v.Version); err == nil && !bytes.Equal(own, v.Fingerprint) {
			return v
		}
	}
	return nil
}

// reportLost tells countersign check if a provider has used a version that the cluster lacks.
func (s *Service) reportLost(ctx context.Context, g secrets.Grant, key *transit.Key, req *secretv1.TransitRequest) {
	if firstLost(key, req.Kms.GetUsed()) == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, time.Second) // the provider's own call needs no leader
	defer cancel()
	if s.cfg.ReadBarrier(ctx) != nil { // it may be only this member that lacks it
		return
	}
	current, err := s.open(req.Key)
	lost := firstLost(current.Key, req.Kms.Used)
	if lost == nil || (err != nil && !errors.Is(err, identity.ErrNotFound)) {
		return
	}
	danger := "An API server already fails to read them"
	if lost.CreatedAt != nil { // no seed is older than its version
		danger = "API servers may drop their cached keys from " +
			lost.CreatedAt.AsTime().Add(secretcopy.SeedTime).Format(time.RFC3339) + " on"
	}
	s.cfg.Copies.NoteLostKey(req.Key, secretcache.Holder(g.ID, g.Agent), fmt.Sprintf(
		"the members have lost version %d (%.16x), which may encrypt Kubernetes Secrets. %s",
		lost.Version, lost.Fingerprint, danger))
}

// errInUse refuses a change that takes versions from a marked key.
func errInUse(name, loss string) error {
	return fmt.Errorf("%w: transit key %s encrypts the Secrets of a Kubernetes cluster, and %s. Rewrite all Secrets "+
		"first (docs/secrets/kubernetes.md#rotate-the-key), then add --kubernetes-rewritten",
		identity.ErrPrecondition, name, loss)
}

// checkDeletion returns the ID that the key's record must still have when it is deleted, or nothing if any will do.
func (s *Service) checkDeletion(req *adminv1.TransitKeyRequest) (ifID string, _ error) {
	if req.KubernetesRewritten {
		return "", nil
	}
	switch key, err := s.load(req.Name); {
	case errors.Is(err, identity.ErrNotFound):
		return "", err
	case err != nil:
		return "", fmt.Errorf("%w: this member cannot tell whether a Kubernetes cluster needs the transit key to "+
			"decrypt its Secrets (%v). If none does, add --kubernetes-rewritten to skip this check",
			identity.ErrPrecondition, err)
	case key.Kubernetes():
		return "", errInUse(req.Name, "they cannot be decrypted without the key")
	default:
		return key.id, nil
	}
}

// KubernetesKeys returns the keys with the mark among the first that a policy's prefix covers.
func (s *Service) KubernetesKeys(prefix string) (marked []string) {
	names := []string{prefix}
	if strings.HasSuffix(prefix, "/") {
		names, _, _ = s.cfg.State.SecretNames(prefix, "", listPage) // only a warning depends on it
	}
	for _, name := range names {
		if name, ok := strings.CutPrefix(name, secret.TransitPrefix); ok {
			if key, err := s.open(name); err == nil && key.Kubernetes() {
				marked = append(marked, name)
			}
		}
	}
	return marked
}

// ExamineBackups reports each key of a Kubernetes cluster that has changed since the newest backup. The other such keys
// share one notice, and only if a backup is known: members forget a requested one when they restart.
func (s *Service) ExamineBackups(ctx context.Context, x *checks.Report) {
	var saved uint64
	for _, info := range x.Infos {
		saved = max(saved, info.BackupRevision)
	}
	var others []string
	var newest uint64
	for after, more := "", true; more && ctx.Err() == nil; more = after != "" {
		names, next, err := s.cfg.State.SecretNames(secret.TransitPrefix, after, listPage)
		if err != nil {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.General("transit keys"),
				Problem:  "cannot list the transit keys: " + checks.Reason(err),
				Remedy:   "check again",
			})
			return
		}
		for name := range checks.Each(ctx, x, names, func(name string) any { return checks.Secret(name) }) {
			record, err := s.cfg.State.Secret(name)
			if err != nil || record.Revision <= saved {
				continue
			}
			name = strings.TrimPrefix(name, secret.TransitPrefix)
			switch key, err := s.load(name); {
			case err != nil: // transit list shows a key that cannot be opened
			case key.Kubernetes():
				reportUnsaved(x, name, key.Newest(), record.Revision)
			default:
				others, newest = append(others, name), max(newest, record.Revision)
			}
		}
		after = next
	}
	if saved > 0 && len(others) > 0 {
		x.PutNeedingBackup(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.General("transit keys"),
			Problem: fmt.Sprintf("%s changed since the newest backup, such as %s. After a restore, data encrypted "+
				"with the new versions would be lost", prose.Count(len(others), "key", "keys"), others[0]),
			Remedy:  "save a backup",
			Command: fmt.Sprintf("countersign backup save ca-%d.backup", newest),
		})
	}
}

func reportUnsaved(x *checks.Report, name string, version uint32, revision uint64) {
	x.PutNeedingBackup(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.TransitKey(name),
		Problem: fmt.Sprintf("version %d of this key encrypts the Secrets of a Kubernetes cluster, but no member "+
			"reports a backup since the key last changed", version),
		Remedy:  "save a backup, and keep it outside that cluster",
		Command: fmt.Sprintf("countersign backup save ca-%d.backup", revision), // no earlier backup has that name
	})
}
