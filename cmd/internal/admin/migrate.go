package admin

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"path/filepath"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task/retry"
)

// readyPoll is how often --wait asks for the state of the keys.
const readyPoll = 3 * time.Second

type migrationCall func(context.Context, adminv1.MigrationsClient) (*adminv1.Migration, error)

func migrateCommand(a *admin) *cobra.Command {
	spire := &cobra.Command{
		Use: "spire", Short: "Have this cluster and SPIRE trust each other's workloads while nodes move",
		Long: `Have this cluster and a SPIRE server of the same trust domain trust each other's workloads, so that nodes can move one by
one. docs/migrate/from-spire.md has the steps.`,
	}
	spire.AddCommand(migrateStart(a), migrateStatus(a),
		a.declare(migrateEnd(a, "finish", "Stop trusting SPIRE, once nothing uses it",
			`Drop SPIRE's keys from the bundle. This step fails while SPIRE has agents or downstream entries, until its last SVID has expired,
and while SPIRE cannot be asked.`,
			"finish although workloads on SPIRE may fail, or SPIRE is gone", adminv1.MigrationsClient.FinishMigration),
			behaviour{dryRun: true, done: "Finished the migration from SPIRE"}),
		a.declare(migrateEnd(a, "abort", "Stop trusting SPIRE, after all nodes have gone back to it",
			`Drop SPIRE's keys from the bundle, and stop giving it this cluster's. This step fails while this cluster has agents, and while
sidecars, ACME clients or others may hold its SVIDs. SPIRE cannot remove the keys that it already has: they stay in its bundle until
they expire.`,
			"abort although this cluster's workloads may fail", adminv1.MigrationsClient.AbortMigration),
			behaviour{dryRun: true, done: "Aborted the migration from SPIRE"}))
	cmd := &cobra.Command{Use: "migrate", Short: "Migrate from SPIRE without downtime"}
	a.flags(cmd)
	cmd.AddCommand(spire)
	return cmd
}

func migrateStart(a *admin) *cobra.Command {
	var req adminv1.StartMigrationRequest
	var dir string
	var syncTime, longestTTL time.Duration
	var wait bool
	var publishMLDSA func() *bool
	cmd := a.declare(&cobra.Command{
		Use: "start", Short: "Start exchanging trust bundle keys with SPIRE", Args: cobra.NoArgs,
		Long: `Add SPIRE's keys to the bundle that workloads get, and this cluster's keys to SPIRE's bundle. The leader then follows the rotations
of both sides. SPIRE's keys never authenticate a member, an agent or an admin of this cluster. So the cluster needs a root of its
own, and takes no ca.upstream until the migration has ended.

SPIRE needs an admin entry for spiffe://TRUST-DOMAIN/countersign/migration. --spire-svid names the directory into which
"spire-server x509 mint" wrote an SVID with that ID. It is used once and not stored: after that, members sign their own.

Repeat the command to change a setting, or to repair the link.`,
		Example: `  countersign migrate spire start --address spire-server.example.org:8081 --spire-svid minted --wait
  countersign migrate spire start --address 10.0.0.5:8081 --spire-svid minted --admin-id spiffe://example.org/ops/deploy`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if req.Address == "" || dir == "" {
				return fmt.Errorf("%w: both --address (HOST:PORT of the SPIRE server) and --spire-svid (the "+
					"directory that \"spire-server x509 mint\" wrote) are required", identity.ErrInvalid)
			}
			req.SyncTime = durationIfSet(cmd, "sync-time", syncTime)
			req.LongestTtl = durationIfSet(cmd, "longest-ttl", longestTTL)
			req.PublishMlDsa = publishMLDSA()
			defer func() { clear(req.Key) }()
			if err := readMinted(dir, &req); err != nil {
				return err
			}
			return a.migration(cmd, wait && !isDryRun(cmd), func(ctx context.Context,
				c adminv1.MigrationsClient) (*adminv1.Migration, error) {
				return c.StartMigration(ctx, &req)
			})
		},
	}, behaviour{dryRun: true, done: "Started exchanging keys with SPIRE"})
	f := cmd.Flags()
	f.StringVar(&req.Address, "address", "", "HOST:PORT of SPIRE's server, which every member must reach")
	f.StringVar(&dir, "spire-svid", "", "directory with svid.pem, key.pem and bundle.pem from spire-server x509 mint")
	f.DurationVar(&syncTime, "sync-time", 5*time.Minute,
		"how long SPIRE's agents and partners need to get a new key; rotations wait this long")
	f.DurationVar(&longestTTL, "longest-ttl", 0,
		"the longest lifetime of SPIRE's SVIDs, if its entries and default_x509_svid_ttl do not show it")
	f.StringSliceVar(&req.AdminIds, "admin-id", nil,
		"an ID in SPIRE's admin_ids, for which this cluster must not sign (repeatable)")
	publishMLDSA = publishMLDSAFlag(cmd, "SPIRE's")
	f.BoolVar(&wait, "wait", false, "return only when nodes can move")
	cmd.Flag("dry-run").Usage = "change nothing: ask SPIRE, and show which keys would be exchanged"
	return cmd
}

// readMinted reads the files of spire-server x509 mint -write.
func readMinted(dir string, req *adminv1.StartMigrationRequest) error {
	certPEM, certErr := input.Read(filepath.Join(dir, "svid.pem"))
	keyPEM, keyErr := input.Read(filepath.Join(dir, "key.pem"))
	defer clear(keyPEM)
	bundlePEM, bundleErr := input.Read(filepath.Join(dir, "bundle.pem"))
	if err := cmp.Or(certErr, keyErr, bundleErr); err != nil {
		return fmt.Errorf("reading --spire-svid: %w", err)
	}
	pair, err := certfile.KeyPair(certPEM, keyPEM)
	if err != nil {
		return fmt.Errorf("%w: --spire-svid %s: svid.pem and key.pem: %v", identity.ErrInvalid, dir, err)
	}
	if req.Bundle, err = certfile.Clean(bundlePEM); err != nil {
		return fmt.Errorf("%w: --spire-svid %s: bundle.pem: %v", identity.ErrInvalid, dir, err)
	}
	key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	if err != nil {
		return fmt.Errorf("%w: --spire-svid %s: key.pem: %v", identity.ErrInvalid, dir, err)
	}
	defer clear(key)
	req.Svid, req.Key = pemOf(pair.Certificate), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
	return nil
}

func getMigration(ctx context.Context, c adminv1.MigrationsClient) (*adminv1.Migration, error) {
	return c.GetMigration(ctx, &adminv1.GetMigrationRequest{})
}

func getMigrationKeys(ctx context.Context, c adminv1.MigrationsClient) (*adminv1.Migration, error) {
	return c.GetMigration(ctx, &adminv1.GetMigrationRequest{KeysOnly: true})
}

func migrateStatus(a *admin) *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "Show whether nodes can move, and what is still on SPIRE", Args: cobra.NoArgs,
		Example: "  countersign migrate spire status\n  countersign migrate spire status -o json",
		RunE:    func(cmd *cobra.Command, _ []string) error { return a.migration(cmd, false, getMigration) },
	}
}

func migrateEnd(a *admin, name, short, long, force string, end func(adminv1.MigrationsClient, context.Context,
	*adminv1.EndMigrationRequest, ...grpc.CallOption) (*adminv1.Migration, error)) *cobra.Command {
	var req adminv1.EndMigrationRequest
	cmd := &cobra.Command{
		Use: name, Short: short, Long: long, Args: cobra.NoArgs, Example: "  countersign migrate spire " + name,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.migration(cmd, false, func(ctx context.Context,
				c adminv1.MigrationsClient) (*adminv1.Migration, error) {
				return end(c, ctx, &req)
			})
		},
	}
	cmd.Flags().BoolVar(&req.Force, "force", false, force)
	return cmd
}

// migration makes a call and prints the status. With wait, it first asks again until nodes can move.
func (a *admin) migration(cmd *cobra.Command, wait bool, call migrationCall) error {
	var m *adminv1.Migration
	ask := func(call migrationCall) error {
		return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			m, err = call(ctx, adminv1.NewMigrationsClient(conn))
			return err
		})
	}
	err := ask(call)
	for said := ""; err == nil && wait && !m.Ready; {
		if m.Phase != string(identity.MigrationActive) {
			return fmt.Errorf("%w: the migration was finished or aborted while this command was waiting",
				identity.ErrPrecondition)
		}
		why := cmp.Or(m.Problem, "SPIRE's agents and federated trust domains need time to fetch this cluster's keys "+
			"(--sync-time)")
		if why != said {
			said = why
			cli.Messagef(cmd.ErrOrStderr(), "Waiting: %s", why)
		}
		if !retry.Sleep(cmd.Context(), readyPoll) {
			return cmd.Context().Err()
		}
		if err = ask(getMigrationKeys); err == nil && m.Ready {
			err = ask(getMigration)
		}
	}
	if err != nil {
		return err
	}
	return a.out.Print(cmd.OutOrStdout(), m, func() cli.Table { return migrationTable(m) })
}

func migrationTable(m *adminv1.Migration) cli.Table {
	t := cli.Table{Labels: true, Advice: []string{"problem", "cannot finish yet", "note"}}
	add := func(name string, values ...string) {
		for _, v := range values {
			if v != "" {
				t.Rows = append(t.Rows, []string{name, v})
			}
		}
	}
	at := func(ts *timestamppb.Timestamp) string {
		if ts == nil {
			return ""
		}
		return ts.AsTime().UTC().Format(time.RFC3339)
	}
	keys := func(name string, all []*adminv1.Migration_Key) {
		for _, k := range all {
			add(name, fmt.Sprintf("%s %s: %s, expires %s", k.Kind, k.Id, k.State, cmp.Or(at(k.NotAfter), "never")))
		}
	}
	if m.DryRun {
		add("dry run", "nothing was changed; this would be the result")
	}
	add("phase", m.Phase)
	add("SPIRE", m.Address)
	add("started", at(m.StartedAt))
	add("ended", at(m.EndedAt))
	add("problem", m.Problem)
	active := m.Phase == string(identity.MigrationActive)
	if active {
		add("nodes can move", map[bool]string{true: "yes", false: "not now"}[m.Ready])
	}
	keys("key from SPIRE", m.SpireKeys)
	keys("key given to SPIRE", m.GivenKeys)
	add("no X.509-SVIDs for", m.RefusedIds...)
	add("agent on SPIRE", m.SpireAgents...)
	if more := int(m.SpireAgentCount) - len(m.SpireAgents); more > 0 {
		add("agent on SPIRE", "and "+strconv.Itoa(more)+" more")
	}
	add("cannot finish yet", m.FinishWaitsFor...)
	if active && len(m.FinishWaitsFor) == 0 {
		add("safe to finish", "yes")
	}
	add("note", m.Notes...)
	return t
}
