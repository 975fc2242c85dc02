package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member/backups"
)

func backupCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "backup", Short: "Save, inspect, test and restore backups of the cluster",
		Long: `Save, inspect, test and restore backups of the cluster. The guides are docs/operate/backup.md and
docs/operate/restore.md. FILE may be an object in a bucket: s3://BUCKET/NAME?endpoint=https://HOST&region=REGION.

A backup is encrypted with the cluster's backup key, or with the key that the setting backup.key names. It cannot be
restored without that key, so keep a copy of the key elsewhere.`,
	}
	a.flags(cmd)
	cmd.AddCommand(backupSave(a), backupInspect(a), backupRehearse(a), backupRestore(a), backupKeyCommand(a))
	return cmd
}

const keyFlagHelp = "the key that decrypts the backup: - for standard input, or a URI such as file:/PATH"

// backupTime limits the duration of a backup. The member aborts a stalled transfer sooner.
const backupTime = 24 * time.Hour

func backupSave(a *admin) *cobra.Command {
	var force bool
	var file, keyFile string
	save := &cobra.Command{
		Use: "save FILE", Short: "Save a backup of the running cluster", Args: cobra.ExactArgs(1),
		Long: `Save a backup of the running cluster. FILE is written atomically, and only its owner can read it. It may be an object in
a bucket (s3://BUCKET/NAME?endpoint=https://HOST&region=REGION), or "-" for standard output. A failure can leave partial
output on standard output, which the other backup commands reject.

If the cluster has no leader, the backup holds this member's own state and is marked as unconfirmed. A member that may
have lost data in a restart refuses to save a backup.

The command fails if only the member's seal key file could decrypt the backup, because that file is lost with the member.
Give the cluster a backup key ("backup key set"). If you cannot, as without a quorum, run the command on the member and
add --key-file. A member that has a backup key rejects that flag.`,
		Example: `  countersign backup save /srv/backup/countersign-$(date +%F)
  countersign backup save - | ssh vault 'cat > countersign.backup'
  countersign backup save last.backup --key-file backup.key`,
		RunE: func(cmd *cobra.Command, args []string) error {
			key, err := a.readOwnKey(cmd, keyFile)
			if err != nil {
				return err
			}
			defer clear(key)

			if args[0] == "-" {
				if f, ok := cmd.OutOrStdout().(*os.File); ok && isTerminal(f) {
					return fmt.Errorf("%w: cannot write a backup to a terminal. Give a file name, or redirect the "+
						"output",
						identity.ErrInvalid)
				}
				h, err := a.receiveBackup(cmd, cmd.OutOrStdout(), key)
				if err == nil {
					a.confirmBackup(cmd, h)
				}
				return err
			}
			c, err := optionalConfig(file)
			if err != nil {
				return err
			}
			at, name, err := backups.LocateFile(c.Backup, args[0])
			if err != nil {
				return err
			}
			f, err := at.Create(cmd.Context(), name, force)
			if err != nil {
				return err
			}
			defer f.Abort()
			h, err := a.receiveBackup(cmd, f, key)
			if err != nil {
				return err
			}
			if err := backups.CheckReplace(cmd.Context(), at, name, h); err != nil {
				return err
			}
			if err := f.Commit(); err != nil {
				return err
			}
			a.confirmBackup(cmd, h)
			r := backups.Report{File: args[0], Header: h}
			a.confirm("Saved a backup to %s", r.File)
			return a.out.Print(cmd.OutOrStdout(), r, func() cli.Table { return backupTable(r) })
		},
	}
	save.Flags().BoolVar(&force, "force", false,
		"overwrite FILE if it exists; an unconfirmed backup never overwrites a confirmed one")
	save.Flags().StringVarP(&file, "config", "c", "",
		"configuration file with backup.credentials_file, if FILE is in a bucket")
	save.Flags().StringVar(&keyFile, "key-file", "",
		"file with the key that encrypts this backup, or - for standard input; for a member without a backup key")
	return save
}

// readOwnKey returns the key in --key-file, or nil without that flag.
func (a *admin) readOwnKey(cmd *cobra.Command, file string) ([]byte, error) {
	if !cmd.Flags().Changed("key-file") {
		return nil, nil
	}
	if len(a.target.Remote()) > 0 { // the member would refuse too, but only after it has received the key
		return nil, fmt.Errorf("%w: only the local admin can use --key-file. Run the command on the member",
			identity.ErrInvalid)
	}
	return cli.ReadKey("the key file", file, cmd.InOrStdin())
}

// requestBackup asks for a backup that key encrypts, or the member's own backup key if key is nil.
func requestBackup(ctx context.Context, conn *grpc.ClientConn,
	key []byte) (grpc.ServerStreamingClient[adminv1.BackupChunk], error) {
	ctx = callmeta.PromiseReceipt(ctx)
	if key == nil {
		return adminv1.NewAdminClient(conn).SaveBackup(ctx, &adminv1.Empty{})
	}
	return adminv1.NewBackupKeysClient(conn).SaveBackupWithKey(ctx, &adminv1.SaveBackupWithKeyRequest{Key: key})
}

// confirmBackup tells the member that a backup is stored.
func (a *admin) confirmBackup(cmd *cobra.Command, h backup.Header) {
	err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		req := &adminv1.ConfirmBackupRequest{Revision: h.Revision}
		_, err := adminv1.NewBackupReceiptsClient(conn).ConfirmBackup(ctx, req)
		return err
	})
	if err != nil {
		warn(cmd, fmt.Sprintf("the backup was saved, but the member could not record that, so \"countersign check\" "+
			"may still ask for a backup: %v", err))
	}
}

// receiveBackup streams a backup from the member into w. key is that of requestBackup.
func (a *admin) receiveBackup(cmd *cobra.Command, w io.Writer, key []byte) (backup.Header, error) {
	patient := *a
	patient.timeout = max(a.timeout, backupTime)
	var head bytes.Buffer // the first bytes, from which the header is parsed
	var h backup.Header
	var keyInData bool
	err := patient.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		stream, err := requestBackup(ctx, conn, key)
		if err != nil {
			return err
		}
		p := newProgress(cmd.ErrOrStderr(), "saving")
		defer p.end()
		var total, size int64
		for {
			res, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				return err
			}
			if _, err := w.Write(res.Data); err != nil {
				return fmt.Errorf("writing the backup: %w", err)
			}
			total += int64(len(res.Data))
			if head.Len() < backup.MaxPreamble {
				head.Write(res.Data)
			}
			if size == 0 {
				if got, chunks, err := backup.ReadHeader(bytes.NewReader(head.Bytes())); err == nil {
					h, size = got, got.FileSize(chunks)
				}
			}
			p.at(total, size)
		}
		if total != size || size == 0 {
			return fmt.Errorf("%w: the backup is incomplete (received %d of %d bytes). Try again",
				identity.ErrUnavailable, total, size)
		}
		keyInData = callmeta.KeyInData(stream.Trailer())
		return nil
	})
	if err == nil && !h.Confirmed {
		fmt.Fprintln(cmd.ErrOrStderr(), "warning: the member could not reach a leader, so the backup may lack the "+
			"latest changes")
	}
	if err == nil && keyInData {
		warn(cmd, fmt.Sprintf("the only key that can decrypt this backup (%s) is in the data_dir of member %s. If "+
			"that directory is lost, the backup cannot be restored. Make sure that you have a copy of the key "+
			"elsewhere", h.Key, h.Member))
	}
	return h, err
}

func backupInspect(a *admin) *cobra.Command {
	var key, file string
	inspect := a.declare(&cobra.Command{
		Use: "inspect FILE", Short: "Show a backup's header or, with its key, verify it and count its contents",
		Args: cobra.ExactArgs(1),
		Long: `Show a backup's header and check the file's length. Without the key, the header is not authenticated: only its checksum
is checked. With the key (--key, or a member's configuration), verify the whole backup and count its records.`,
		Example: `  countersign backup inspect countersign.backup
  countersign backup inspect countersign.backup --key - < backup.key
  countersign backup inspect countersign.backup -c /etc/countersign/server.yaml -o json`,
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := optionalConfig(file)
			if err != nil {
				return err
			}
			if c, err = withKeyFlag(cmd, c, key); err != nil {
				return err
			}
			f, err := backups.Open(cmd.Context(), c.Backup, args[0])
			if err != nil {
				return err
			}
			defer f.Close()
			r := backups.Report{File: args[0]}
			if r.Header, err = backups.ReadHeader(f); err != nil {
				return withFileName(args[0], err)
			}
			if key != "" || file != "" {
				if r.State, err = verifyBackup(cmd, c, f); err != nil {
					return withFileName(args[0], err)
				}
			}
			if err := a.out.Print(cmd.OutOrStdout(), r, func() cli.Table { return backupTable(r) }); err != nil ||
				r.State == nil {
				return err
			}
			return withFileName(args[0], backups.CheckRestorable(r.State.Authorities))
		},
	}, behaviour{files: readsFiles})
	inspect.Flags().StringVar(&key, "key", "", keyFlagHelp)
	inspect.Flags().StringVarP(&file, "config", "c", "", "configuration file of a member that has the backup's key")
	return inspect
}

// optionalConfig loads the configuration file, or returns an empty configuration if none is named.
func optionalConfig(file string) (*config.Server, error) {
	if file == "" {
		return &config.Server{}, nil
	}
	return config.LoadServer(file)
}

func withFileName(file string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", file, err)
}

func backupTable(r backups.Report) cli.Table {
	h := r.Header
	t := cli.Table{Labels: true, Rows: [][]string{
		{"file", r.File}, {"trust domain", h.TrustDomain},
		{"saved", h.CreatedAt.UTC().Format(time.RFC3339) + " by member " + h.Member + ", version " + h.Version},
		{"state", fmt.Sprintf("%s, revision %d, feature level %d", bytesOf(h.Size), h.Revision, h.Level)},
		{
			"complete when saved",
			map[bool]string{
				true:  "yes",
				false: "unconfirmed (there was no leader, so the latest changes may be missing)",
			}[h.Confirmed],
		},
		{"decryption key", h.Key + " (keep a copy of it elsewhere)"},
	}}
	if r.State != nil {
		t.Rows = append(t.Rows, []string{"verified", "yes, the whole backup"})
		t.Rows = append(t.Rows, stateRows(r.State)...)
	}
	return t
}

func bytesOf(n int64) string { return humanize.IBytes(uint64(max(n, 0))) }

func stateRows(s *backups.StateReport) [][]string {
	row := func(counts ...string) []string { return []string{"", strings.Join(counts, ", ")} }
	rows := [][]string{
		{"contents", fmt.Sprintf("revision %d, bundle sequence %d, feature level %d", s.Revision, s.Sequence, s.Level)},
		row(prose.Count(s.Entries, "entry", "entries"),
			prose.Count(s.KubeClusters, "Kubernetes cluster", "Kubernetes clusters"),
			fmt.Sprintf("%s (%d banned)", prose.Count(s.Agents, "agent", "agents"), s.Banned),
			prose.Count(s.JoinTokens, "join token", "join tokens"),
			prose.Count(s.Intentions, "intention", "intentions")),
		row(prose.Count(s.Authorities, "authority", "authorities"),
			prose.Count(s.Members, "member", "members"),
			prose.Count(s.SealTerms, "data key", "data keys"),
			prose.Count(s.Foreign, "federated bundle", "federated bundles"),
			prose.Count(s.Federations, "federation", "federations")),
	}
	if s.Secrets+s.SecretPolicies > 0 {
		rows = append(rows, row(prose.Count(s.Secrets, "secret", "secrets"),
			prose.Count(s.SecretPolicies, "secret policy", "secret policies")))
	}
	return rows
}
