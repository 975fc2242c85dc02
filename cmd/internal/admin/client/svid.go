package client

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api/adminconn"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/cmd/internal/localsocket"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/text/prose"
)

func (t Target) source(ctx context.Context) (*adminconn.Credentials, error) {
	switch c, err := t.loadContext(); {
	case err != nil:
		return nil, err
	case c != nil && t.SVID+t.Key+t.Bundle+t.As != "":
		return nil, fmt.Errorf("%w: context %s has its own SVID. To use a different SVID, connect with --member "+
			"instead of a context",
			identity.ErrInvalid, c.Name)
	case c != nil:
		return fromContext(c)
	}
	if t.SVID == "" {
		if t.Key != "" || t.Bundle != "" {
			return nil, fmt.Errorf("%w: --svid-key and --svid-bundle require --svid FILE", identity.ErrInvalid)
		}
		return t.fromWorkloadAPI(ctx)
	}
	cert, key, bundle := t.SVID, t.Key, t.Bundle
	if info, err := os.Stat(cert); err == nil && info.IsDir() {
		cert = filepath.Join(t.SVID, "svid.pem")
		for file, name := range map[*string]string{&key: "key.pem", &bundle: "bundle.pem"} {
			if *file == "" {
				*file = filepath.Join(t.SVID, name)
			}
		}
	}
	if key == "" || bundle == "" {
		return nil, fmt.Errorf(
			"%w: --svid %s also needs a key (--svid-key) and a trust bundle (--svid-bundle). Alternatively, give "+
				"--svid a directory with all three files",
			identity.ErrInvalid, cert)
	}
	return fromFiles(cert, key, bundle)
}

func fromFiles(cert, key, bundle string) (*adminconn.Credentials, error) {
	svid, err := readPair(fmt.Sprintf("--svid %s with key %s", cert, key), func() (certPEM, keyPEM []byte, err error) {
		if certPEM, err = input.Read(cert); err != nil {
			return nil, nil, fmt.Errorf("reading --svid: %w", err)
		}
		if keyPEM, err = durable.ReadPrivateFile(withinFolder(key), input.MaxBytes); err != nil {
			return nil, nil, fmt.Errorf("%w: reading the key of --svid: %v", identity.ErrInvalid, err)
		}
		return certPEM, keyPEM, nil
	})
	if err != nil {
		return nil, err
	}
	bundlePEM, err := input.Read(bundle)
	if err != nil {
		return nil, fmt.Errorf("reading --svid-bundle: %w", err)
	}
	roots, damage := certfile.Clean(bundlePEM)
	b, err := x509bundle.Parse(svid.ID.TrustDomain(), roots)
	if err == nil && b.Empty() {
		err = damage
	}
	if err != nil {
		return nil, fmt.Errorf("%w: --svid-bundle %s: %v", identity.ErrInvalid, bundle, err)
	}
	if end := svid.Certificates[0].NotAfter; time.Now().After(end) {
		return nil, fmt.Errorf("%w: the SVID in %s expired at %s. Get a new SVID",
			identity.ErrUnauthenticated, cert, end.UTC().Format(time.RFC3339))
	}
	if damage != nil {
		damage = fmt.Errorf("--svid-bundle %s: %w", bundle, damage)
	}
	revoked, err := distrust.ReadBeside(bundle)
	if err != nil {
		return nil, err
	}
	s := &adminconn.Credentials{
		SVID: svid, Bundle: memberRoots(b, svid), Damage: damage, CheckChains: rejectKeys(revoked),
	}
	if left := len(b.X509Authorities()) - len(s.Bundle.X509Authorities()); left > 0 && damage == nil {
		s.Damage = fmt.Errorf("ignored %s in %s (neither Countersign's own nor your SVID's root). If the upstream CA "+
			"has a new root, get a new SVID",
			prose.Count(left, "other root", "other roots"), bundle)
	}
	return s, nil
}

// rejectKeys returns a check that rejects a member whose certificate depends on a key with one of these hashes.
func rejectKeys(hashes [][]byte) func([][]*x509.Certificate) error {
	var revoked distrust.List
	revoked.Add(hashes...)
	return revoked.CheckChains
}

// withinFolder follows a link that stays in its own folder, as those of countersign-agent watch --write do. It returns
// any other path as it is.
func withinFolder(path string) string {
	dir, dirErr := filepath.EvalSymlinks(filepath.Dir(path))
	target, err := filepath.EvalSymlinks(path)
	if rel, relErr := filepath.Rel(dir, target); cmp.Or(dirErr, err, relErr) == nil && filepath.IsLocal(rel) {
		return target
	}
	return path
}

// memberRoots returns the roots of a bundle file that may verify members. A file for workloads also has SPIRE's roots
// during a migration, and does not mark them. So only Countersign's own roots count, and the root of the caller's SVID.
// A file with neither was not written with the SVID, and is taken as it is.
func memberRoots(file *x509bundle.Bundle, svid *x509svid.SVID) *x509bundle.Bundle {
	_, chains, _ := x509svid.Verify(svid.Certificates, file, x509svid.WithTime(svid.Certificates[0].NotAfter))
	kept := x509bundle.New(file.TrustDomain())
	for _, chain := range chains {
		kept.AddX509Authority(chain[len(chain)-1])
	}
	for _, root := range file.X509Authorities() {
		if identity.NamedAsOurs(root) {
			kept.AddX509Authority(root)
		}
	}
	if kept.Empty() {
		return file
	}
	return kept
}

// readPair reads a certificate and its key. It rereads a mismatched pair, because the files may be in the middle of a
// renewal.
func readPair(what string, read func() (certPEM, keyPEM []byte, err error)) (*x509svid.SVID, error) {
	var first error
	for range 2 {
		certPEM, keyPEM, err := read()
		if err == nil {
			var svid *x509svid.SVID
			svid, err = parseSVID(certPEM, keyPEM)
			clear(keyPEM)
			if err == nil {
				return svid, nil
			}
			err = fmt.Errorf("%w: %s: %v", identity.ErrInvalid, what, err)
		}
		if first == nil { // t second reading of standard input finds nothing
			first = err
		}
	}
	return nil, first
}

func parseSVID(certPEM, keyPEM []byte) (*x509svid.SVID, error) {
	pair, err := certfile.KeyPair(certPEM, keyPEM)
	if err != nil {
		return nil, err
	}
	key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	if err != nil {
		return nil, err
	}
	defer clear(key)
	return x509svid.ParseRaw(slices.Concat(pair.Certificate...), key)
}

func (t Target) fromWorkloadAPI(ctx context.Context) (*adminconn.Credentials, error) {
	addr, err := WorkloadSocket(t.Socket)
	if err != nil {
		return nil, err
	}
	agent, err := grpc.NewClient(strings.TrimPrefix(addr, "tcp://"),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		return nil, fmt.Errorf("%w: invalid Workload API socket %q: %v", identity.ErrInvalid, addr, err)
	}
	defer agent.Close()

	source, err := adminconn.FromAgent(ctx, agent, t.As)
	switch other, hasOthers := errors.AsType[*adminconn.OtherIDsError](err); {
	case hasOthers:
		return nil, fmt.Errorf("%w: --as %s is not one of your identities. The Workload API gives you %s",
			identity.ErrNotFound, t.As, strings.Join(other.IDs, ", "))
	case errors.Is(err, identity.ErrDenied):
		return nil, fmt.Errorf("the agent at %s gave you no SVID, so you cannot authenticate to a member: %w",
			addr, err)
	case err != nil:
		return nil, fmt.Errorf(
			"%w: cannot get your SVID from the Workload API at %s (%v). Give the agent's socket with --socket, or "+
				"use --svid",
			identity.ErrUnavailable, addr, err)
	}
	return source, nil
}

// WorkloadSocket returns the Workload API address from the flag or the environment, or else the first default socket
// that exists.
func WorkloadSocket(explicit string) (string, error) {
	if explicit == "" {
		explicit = os.Getenv("SPIFFE_ENDPOINT_SOCKET")
	}
	if strings.HasPrefix(explicit, "/") {
		explicit = "unix://" + explicit
	}
	if explicit != "" {
		if err := workloadapi.ValidateAddress(explicit); err != nil {
			return "", fmt.Errorf("%w: invalid Workload API socket %q (%v). Use unix:///PATH or tcp://IP:PORT",
				identity.ErrInvalid, explicit, err)
		}
		return explicit, nil
	}
	candidates := []string{config.DefaultAgentSocket}
	if dir, err := localsocket.DevDir(); err == nil {
		candidates = append(candidates, filepath.Join(dir, "agent.sock"))
	}
	if found, ok := localsocket.Find(candidates); ok {
		return "unix://" + found, nil
	}
	return "", fmt.Errorf("%w: cannot get your SVID, because there is no agent socket at %s. Give the agent's socket "+
		"with --socket, or use --svid", identity.ErrUnavailable, typed.Or(candidates))
}
