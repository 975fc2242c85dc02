package admin

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/anchor"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
)

func (a *admin) auditVerify() *cobra.Command {
	var bundle, anchors string
	var collected, unsigned bool
	cmd := &cobra.Command{
		Use: "verify [FOLDER | FILE]", Short: "Name the first record that was altered, dropped or moved, if any",
		Long: `Verify checks the chain of a member's records and the signatures of its checkpoints, and compares its end with the head
that the cluster has recorded. It fails if anything is wrong. Without an argument it checks the log of the member that it asks.
A folder or a file needs no running member, but the output of "countersign audit anchors". With only --bundle, it cannot
notice a log that was cut off. Of a compressed file (.jsonl.zst) it also checks the index by which searches skip records.

Whoever owns the disk could have changed the records after the last checkpoint and the last head.`,
		Example: `  countersign audit verify
  countersign audit anchors > anchors.json
  countersign audit verify --anchors anchors.json /var/lib/countersign/audit
  countersign audit verify --anchors anchors.json --collected /var/log/collected.jsonl`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			c := audit.VerifyConfig{Collected: collected}
			if bundle != "" {
				var err error
				if c.Roots, err = readAuditRoots(cmd, bundle); err != nil {
					return err
				}
			} else if len(args) > 0 && !unsigned && anchors == "" {
				return fmt.Errorf("%w: give --anchors FILE, from countersign audit anchors, or the roots as --bundle "+
					"FILE, or say --no-signatures to check the chain alone", identity.ErrInvalid)
			}
			if anchors != "" {
				set, err := readAnchors(anchors)
				if err != nil {
					return err
				}
				if c.Anchors = (&anchor.Rules{Set: set}); !unsigned {
					c.Roots = cmp.Or(c.Roots, x509.NewCertPool())
					set.AddRoots(c.Roots)
				}
			}
			rep, err := a.verify(cmd, args, c, unsigned)
			if err != nil {
				return err
			}
			if len(args) > 0 && rep.Records == 0 && len(rep.Faults) == 0 {
				rep.Faults = []audit.Fault{{File: args[0], Seq: 1, Kind: audit.Dropped, Detail: "it holds no record"}}
			}
			if err := a.out.Print(cmd.OutOrStdout(), &rep,
				func() cli.Table { return verifyTable(&rep, unsigned) }); err != nil {
				return err
			}
			if n := uint64(len(rep.Faults)) + rep.More; n > 0 {
				return fmt.Errorf("the audit log is not what was written: %d faults, the first: %s", n, rep.Faults[0])
			}
			return nil
		},
	}
	cmd.Flags().StringVar(&anchors, "anchors", "", "the cluster's roots and heads, from countersign audit anchors")
	cmd.Flags().StringVar(&bundle, "bundle", "",
		"PEM certificates that the checkpoints' signatures must lead to, besides those of --anchors")
	cmd.Flags().BoolVar(&unsigned, "no-signatures", false, "do not check signatures")
	cmd.Flags().BoolVar(&collected, "collected", false,
		"the lines are from a collector: some may be there twice, and a member without files begins anew at each start")
	return cmd
}

// readAuditRoots reads --bundle. A bundle that was written for workloads during a migration also has SPIRE's roots,
// which must not vouch for a member.
func readAuditRoots(cmd *cobra.Command, path string) (*x509.CertPool, error) {
	raw, err := input.Read(path)
	if err != nil {
		return nil, fmt.Errorf("reading --bundle: %w", err)
	}
	roots, err := certfile.Parse(raw)
	if len(roots) == 0 {
		return nil, fmt.Errorf("%w: --bundle %s: %v", identity.ErrInvalid, path, err)
	}
	warn := func(what any) { cli.Linef(cmd.ErrOrStderr(), "warning: --bundle %s: %v", path, what) }
	if err != nil {
		warn(err)
	}
	pool, mixed := x509.NewCertPool(), slices.ContainsFunc(roots, identity.NamedAsOurs)
	for _, root := range roots {
		if madeBySPIRE(root) {
			warn(fmt.Sprintf("%q is a root of SPIRE, and is not used", root.Subject))
			continue
		}
		if mixed && !identity.NamedAsOurs(root) { // an upstream's root does not show whose upstream it was
			warn(fmt.Sprintf("%q is trusted too: remove it unless it was this cluster's upstream", root.Subject))
		}
		pool.AddCert(root)
	}
	return pool, nil
}

// madeBySPIRE recognises SPIRE's self-signed roots: they have a SPIFFE ID, and a serial number in their subject.
func madeBySPIRE(root *x509.Certificate) bool {
	return !identity.NamedAsOurs(root) && root.Subject.SerialNumber != "" &&
		len(root.URIs) == 1 && root.URIs[0].Scheme == "spiffe"
}

func (a *admin) verify(cmd *cobra.Command, paths []string, c audit.VerifyConfig, unsigned bool) (audit.Report, error) {
	if len(paths) == 0 {
		return a.verifyOnline(cmd, c, unsigned)
	}
	if info, err := os.Stat(paths[0]); err == nil && info.IsDir() {
		return audit.VerifyDir(paths[0], c)
	}
	return audit.VerifyFiles(paths, c)
}

// verifyOnline verifies the log that the member serves. A dishonest member could serve a different log, which only
// reading its disk reveals.
func (a *admin) verifyOnline(cmd *cobra.Command, c audit.VerifyConfig, unsigned bool) (audit.Report, error) {
	if c.Anchors == nil { // before the log, which may only grow meanwhile
		set, err := a.fetchAnchors(cmd)
		if err != nil && !errors.Is(err, errNoAnchors) {
			return audit.Report{}, err
		}
		if set != nil {
			c.Anchors = &anchor.Rules{Set: set, Live: true, Pinned: c.Roots != nil}
		}
	}
	if c.Roots == nil && !unsigned {
		c.Roots = x509.NewCertPool()
		if c.Anchors != nil {
			c.Anchors.AddRoots(c.Roots)
		} else if err := a.addBundle(cmd, c.Roots); err != nil {
			return audit.Report{}, err
		}
	}
	c.Whole = true
	v, n := audit.NewVerifier(c), 0
	err := a.auditStream(cmd, &adminv1.AuditQuery{}, func(line string) error {
		n++
		v.Line("the member's log", n, []byte(line))
		return nil
	})
	if err == nil {
		err = v.AllowRetention(func() (uint64, error) { return a.firstRecord(cmd) })
	}
	rep := v.Done()
	if n > 0 && errors.Is(err, identity.ErrInvalid) { // the query is valid, so the member has met a damaged file
		rep.Faults = append(rep.Faults, audit.Fault{
			File: "the member's log", Kind: audit.Unreadable, Detail: err.Error(),
		})
	} else if err != nil {
		return audit.Report{}, err
	}
	return rep, nil
}

// addBundle adds the present roots, for a member that keeps no earlier ones.
func (a *admin) addBundle(cmd *cobra.Command, roots *x509.CertPool) error {
	return a.call(cmd, func(ctx context.Context, client adminv1.AdminClient) error {
		res, err := client.GetBundle(ctx, &adminv1.Empty{})
		for _, der := range res.GetBundle().GetX509Authorities() {
			cert, err := x509.ParseCertificate(der)
			if err != nil {
				return fmt.Errorf("parsing the bundle: %w", err)
			}
			roots.AddCert(cert)
		}
		return err
	})
}

// firstRecord returns the number of the first record that the member serves, or 0.
func (a *admin) firstRecord(cmd *cobra.Command) (first uint64, err error) {
	enough := errors.New("the first record is enough")
	err = a.auditStream(cmd, &adminv1.AuditQuery{}, func(line string) error {
		if r, err := audit.Parse([]byte(line)); err == nil {
			first = r.Seq
		}
		return enough
	})
	if errors.Is(err, enough) {
		return first, nil
	}
	return 0, err
}

func verifyTable(r *audit.Report, unsigned bool) cli.Table {
	checkpoints := strconv.FormatUint(r.Checkpoints, 10)
	if unsigned {
		checkpoints += " (signatures not checked)"
	}
	signed := fmt.Sprintf("record %d, which is the last", r.Signed)
	if r.Unsigned > 0 {
		signed = fmt.Sprintf("record %d; a running member signs the rest (%d) within a minute", r.Signed, r.Unsigned)
	}
	t := cli.Table{Rows: [][]string{
		{"member", orDash(r.Member)}, {"records", fmt.Sprintf("%d (%d to %d)", r.Records, r.First, r.Last)},
		{"time", r.Begins.UTC().Format(time.RFC3339) + " to " + r.Ends.UTC().Format(time.RFC3339)},
		{"checkpoints", checkpoints},
		{"signed up to", signed},
	}}
	confirmed := "nothing, so a missing end would not show: the cluster records a new log's end after some " +
		"minutes, and files need --anchors"
	if r.Confirmed > 0 {
		confirmed = fmt.Sprintf("record %d, by the head that the cluster recorded at %s", r.Confirmed,
			r.ConfirmedAt.UTC().Format(time.RFC3339))
	}
	if r.Confirmed > 0 || len(r.Faults) == 0 {
		t.Rows = append(t.Rows, []string{"confirmed", confirmed})
	}
	for _, note := range r.Notes {
		t.Rows = append(t.Rows, []string{"note", note})
	}
	if r.Removed > 0 {
		t.Rows = append(t.Rows, []string{"retention", fmt.Sprintf("took away the records up to %d", r.Removed)})
	}
	if r.Resaved {
		t.Rows = append(t.Rows, []string{
			"saved anew", "the encoding or the line ends are not the member's: a search may miss records",
		})
	}
	if r.Torn > 0 {
		t.Rows = append(t.Rows, []string{
			"torn", fmt.Sprintf("the last line has no end (%d bytes): a write under way, or a crash", r.Torn),
		})
	}
	if len(r.Faults) == 0 {
		t.Rows = append(t.Rows, []string{"result", "nothing altered, dropped or moved"})
	}
	for _, f := range r.Faults {
		t.Rows = append(t.Rows, []string{"FAULT", f.String()})
	}
	if r.More > 0 {
		t.Rows = append(t.Rows, []string{"FAULT", fmt.Sprintf("and %d more", r.More)})
	}
	return t
}
