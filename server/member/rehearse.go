package member

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/sealkey"
)

const (
	// rehearsalDir is created beside data_dir, where there is room, or in the temporary folder if that fails.
	rehearsalDir = "countersign-rehearsal"
	// rehearsalTimeout is how long a restored member may take until it signs: one member elects itself in a second, and
	// reads a large state in a minute.
	rehearsalTimeout = 10 * time.Minute
	// rehearsalRoom is the free space that a rehearsal needs, in multiples of the backup's size. It covers a snapshot,
	// the state built from it, and a margin for the running member.
	rehearsalRoom = 4
)

// Rehearsal is the result of Rehearse.
type Rehearsal struct {
	Backup  backups.Report `json:"backup"`
	Age     float64        `json:"age_seconds"`
	Seconds float64        `json:"seconds"` // until the restored member had signed
}

// Rehearse restores a backup into a temporary folder and starts the parts that a member needs to sign. It contacts and
// serves nobody: the state names real peers, which must not mistake the rehearsal for the cluster.
func Rehearse(ctx context.Context, c *config.Server, path string, p backups.Progress) (_ *Rehearsal, err error) {
	began := time.Now()
	if err := checkMemory("/sys/fs/cgroup"); err != nil {
		return nil, err
	}

	at, name, err := backups.LocateFile(c.Backup, path)
	if err != nil {
		return nil, err
	}
	h, err := backups.HeaderOf(ctx, at, name)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}

	dir, release, err := makeRehearsalDir(c, rehearsalRoom*uint64(max(h.Size, 0)))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, release()) }()
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	defer ignoreClosed(tcp).Close()

	m, res, err := restoreForRehearsal(ctx, c, dir, tcp, path, p)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, rehearsalTimeout)
	defer cancel()
	if err := errors.Join(m.signAlone(ctx), m.close()); err != nil {
		return nil, fmt.Errorf("the backup %s is intact, but a test member restored from it cannot issue "+
			"certificates: %w", path, err)
	}
	if err := backups.CheckOutlivesMember(ctx, c, path); err != nil {
		return nil, err
	}
	return &Rehearsal{
		Backup: res.Backup, Age: began.Sub(res.Backup.Header.CreatedAt).Seconds(), Seconds: time.Since(began).Seconds(),
	}, nil
}

// restoreForRehearsal restores a backup into dir, and returns a member for it that has opened nothing yet.
func restoreForRehearsal(ctx context.Context, c *config.Server, dir string, tcp net.Listener, path string,
	p backups.Progress) (*member, *datadir.Restored, error) {
	own := rehearsalSettings(c, dir, tcp.Addr().String())
	d, err := datadir.At(own)
	if err != nil {
		return nil, nil, err
	}
	d.KeysOf = c
	res, err := d.Restore(ctx, own, path, time.Now(), p)
	if err != nil {
		return nil, nil, err
	}

	m := newMember(own, slog.New(slog.DiscardHandler))
	m.tcp = tcp
	return m, res, nil
}

// rehearsalSettings copies only the settings that are needed to open the keys and to sign. It must stay an allow-list.
// With a copy of all of c, each new setting would reach the rehearsal, which could then write to the real audit log,
// or present itself to the real cluster's peers and services.
func rehearsalSettings(c *config.Server, dir, address string) *config.Server {
	own := &config.Server{
		Version: c.Version, TrustDomain: c.TrustDomain, Name: c.Name,
		DataDir: filepath.Join(dir, "data"), Advertise: address,
		X509TTL: c.X509TTL, JWTTTL: c.JWTTTL,
		CA:     config.CA{Key: c.CA.Key, OldKeys: c.CA.OldKeys, NameConstraint: c.CA.NameConstraint},
		Seal:   c.Seal,
		Backup: c.Backup,
		Audit: config.Audit{
			File:     &config.AuditFile{Dir: filepath.Join(dir, "audit"), MaxSize: 1 << 20, Keep: time.Hour},
			Deadline: c.Audit.Deadline,
		},
	}
	own.Seal.OldKeys = nil
	if sealkey.InFolder(c.Seal.Key, c.DataDir) { // the key would be lost with the folder, so a real restore has another
		own.Seal.Key = "file:" + filepath.Join(own.DataDir, "kek")
	}
	return own
}

// checkMemory refuses a container whose memory use cannot double: the kernel would kill the member along with the
// rehearsal. A missing or unreadable limit passes.
func checkMemory(cgroup string) error {
	raw, err := os.ReadFile(filepath.Join(cgroup, "memory.max"))
	if err != nil {
		return nil
	}
	limit, err := strconv.ParseUint(strings.TrimSpace(string(raw)), 10, 64)
	if err != nil {
		return nil // max
	}
	stat, err := os.ReadFile(filepath.Join(cgroup, "memory.stat"))
	if err != nil {
		return nil
	}
	for line := range strings.Lines(string(stat)) {
		text, ok := strings.CutPrefix(line, "anon ")
		if used, err := strconv.ParseUint(strings.TrimSpace(text), 10, 64); ok && err == nil && used > limit/2 {
			return fmt.Errorf("%w: not enough memory for a test restore. This container uses %d of its %d MiB. The "+
				"test would double that, so the running member could be killed. Raise the limit (members.resources), "+
				"or run the test elsewhere",
				identity.ErrPrecondition, used>>20, limit>>20)
		}
	}
	return nil
}

// makeRehearsalDir makes a folder for one rehearsal at a time. It first removes what a killed rehearsal left.
func makeRehearsalDir(c *config.Server, room uint64) (dir string, release func() error, err error) {
	var errs []error
	for _, at := range []string{filepath.Dir(filepath.Clean(c.DataDir)), os.TempDir()} {
		var fs unix.Statfs_t
		if err := unix.Statfs(at, &fs); err == nil && fs.Bavail*uint64(fs.Bsize) < room {
			errs = append(errs, fmt.Errorf("%s has %d MiB free, but a test restore of this backup needs %d MiB",
				at, fs.Bavail*uint64(fs.Bsize)>>20, room>>20+1))
			continue
		}
		dir := filepath.Join(at, rehearsalDir)
		if err := durable.PrivateDir(dir); err != nil {
			errs = append(errs, err)
			continue
		}
		lock, err := durable.Lock(filepath.Join(dir, "lock"))
		if err != nil {
			return "", nil, fmt.Errorf("another backup rehearsal is running: %w", err)
		}
		empty := func() error {
			return errors.Join(os.RemoveAll(filepath.Join(dir, "data")), os.RemoveAll(filepath.Join(dir, "audit")))
		}
		if err := empty(); err != nil {
			return "", nil, errors.Join(err, lock.Close())
		}
		return dir, func() error {
			return errors.Join(empty(), os.Remove(filepath.Join(dir, "lock")), os.Remove(dir), lock.Close())
		}, nil
	}
	return "", nil, fmt.Errorf("creating a directory to restore into: %w", errors.Join(errs...))
}

// signAlone runs a member's state and authorities until it has signed by them. It makes no server, which is where the
// leader's tasks, the watches of Kubernetes and the connections to databases live. The caller closes the member.
func (m *member) signAlone(ctx context.Context) error {
	if err := m.open(ctx); err != nil {
		return err
	}
	err := m.openRaft(raft.Config{
		Dial: func(context.Context, string, string) (net.Conn, error) { return nil, errAlone },
		Info: func() []byte { return nil },
	})
	if err != nil {
		return err
	}

	ctx, stop := context.WithCancel(ctx)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return m.store.Run(ctx) })
	g.Go(func() error { return m.node.Run(ctx) })
	g.Go(func() error {
		defer stop()
		return m.checkSigning(ctx)
	})
	return g.Wait()
}

var errAlone = fmt.Errorf("%w: connections to other members are disabled during a test restore of a backup. This is "+
	"expected", identity.ErrUnavailable)

// checkSigning waits until the member leads itself, and has its CA issue a member's certificate.
func (m *member) checkSigning(ctx context.Context) error {
	for {
		err := m.node.ReadBarrier(ctx)
		if err == nil {
			break
		}
		if !retry.Sleep(ctx, 50*time.Millisecond) {
			return fmt.Errorf("the temporary member of the test restore did not become the leader: %w", err)
		}
	}

	if err := m.ca.SetAuthorities(m.store.Authorities(), m.openKey); err != nil {
		return err
	}
	if err := m.ca.Ready(); err != nil {
		return err
	}

	c, err := m.ca.MemberCertificate()
	if err != nil {
		return err
	}
	id, err := identity.MemberID(m.td, m.c.Name)
	if err != nil || len(c.Leaf.URIs) != 1 || c.Leaf.URIs[0].String() != id.String() {
		return fmt.Errorf("%w: the restore rehearsal failed, because the restored CA issued a certificate without "+
			"the expected SPIFFE ID %s. This is probably a bug in Countersign",
			identity.ErrUnavailable, id)
	}
	return nil
}
