package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/secrets/dblogin"
)

func (a *admin) databaseAdd() *cobra.Command {
	var passwordFile, caFile string
	var ttl, maxTTL time.Duration
	var actAsGroup, cleartext bool
	d := &adminv1.Database{}
	req := &adminv1.AddDatabaseRequest{Database: d}
	cmd := a.declare(&cobra.Command{
		Use: "add NAME", Short: "Test and store the settings of a database", Args: cobra.ExactArgs(1),
		Aliases: []string{"create"},
		Long: `Test and store the settings of a database. It needs a group role, whose privileges the issued logins get,
and a user (the management account) that Countersign connects as to create them.
The address must be the server's, not a connection pool's. In PostgreSQL:

  CREATE ROLE shop_app NOLOGIN;  -- and grant it what the workloads need
  CREATE ROLE countersign LOGIN CREATEROLE;  -- and set its password
  GRANT shop_app TO countersign WITH ADMIN OPTION;

For schema migrations in PostgreSQL, add the database a second time with --act-as-group, another management account,
and a group that owns the tables. Such a login can change the group's settings, and its open session on a replica keeps
the group's privileges after the login is revoked. --replace keeps this choice unless you give the flag.
docs/databases/database-logins.md has the complete set-up.

In MariaDB (preview):

  CREATE ROLE shop_app;  -- and grant it what the workloads need
  GRANT CREATE USER, PROCESS, CONNECTION ADMIN ON *.* TO countersign;
  GRANT SELECT, UPDATE ON mysql.* TO countersign;
  GRANT shop_app TO countersign WITH ADMIN OPTION;

In MySQL (preview), write CONNECTION_ADMIN, and leave out UPDATE.

In MariaDB and MySQL, these logins are for applications that create no objects. Run migrations with a permanent account,
because triggers, views, routines and events run as the account that created them, and fail when it loses its access.

If the server presents one of our SVIDs, give the output of "bundle show --format pem" as --ca-file, and the server's
SPIFFE ID as --server-id. Members and logins then follow the rotations of the root.

As a test, the command creates a login, connects with it and drops it. Afterwards, use "database rotate" to replace the
password with one that nobody knows, and set a policy on database/NAME to choose who gets logins.`,
		Example: `  countersign database add shop --engine postgresql --address db.example.org:5432 --database shop \
    --user countersign --group shop_app --ca-file db-ca.pem --password-file password --max-ttl 720h
  countersign secret policy set database/shop --id 'spiffe://example.org/ns/shop/*' --can read`,
		ValidArgsFunction: a.completeDatabases,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if ttl < time.Second {
				return fmt.Errorf("%w: --ttl %v is too short. Give a duration such as 1h", identity.ErrInvalid, ttl)
			}
			d.Name, d.TtlSeconds = args[0], int64(ttl/time.Second)
			if cmd.Flags().Changed("act-as-group") {
				d.ActAsGroup = &actAsGroup
			}
			if cmd.Flags().Changed("allow-cleartext-password") {
				d.AllowCleartextPassword = &cleartext
			}
			if d.MaxTtlSeconds, err = maxTTLSeconds(maxTTL); err != nil {
				return err
			}
			if d.Ca, err = readDatabaseCA(caFile); err != nil {
				return err
			}
			t := dblogin.Target{
				Engine: d.Engine, Address: d.Address, Database: d.Database, User: d.User, Group: d.Group, CA: d.Ca,
				NoTLS: d.NoTls, ServerID: d.ServerId,
			}
			if err := t.Check(); err != nil {
				return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
			}
			if req.Password, err = readPassword(passwordFile, cmd.InOrStdin()); err != nil {
				return err
			}
			return a.showDatabase(cmd, func(ctx context.Context, c adminv1.DatabasesClient) (*adminv1.Database, error) {
				added, err := c.AddDatabase(ctx, req)
				if err == nil && !req.Replace && d.Engine != dblogin.PostgreSQL {
					cli.Messagef(cmd.ErrOrStderr(), "note: %s", definerNote)
				}
				return added, err
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, done: "Saved the settings of database NAME"})
	f := cmd.Flags()
	f.StringVar(&d.Engine, "engine", dblogin.PostgreSQL, "postgresql, mariadb or mysql")
	f.StringVar(&d.Address, "address", "", "the server's `HOST:PORT`, for members and workloads")
	f.StringVar(&d.Database, "database", "", "the database's `name` on the server")
	f.StringVar(&d.User, "user", "", "the management account's user `name`")
	f.StringVar(&d.Group, "group", "", "the `role` whose rights the logins have")
	f.BoolVar(&actAsGroup, "act-as-group", false, actAsGroupUsage)
	f.StringVar(&passwordFile, "password-file", "-",
		"the `file` with the management account's password; - is standard input")
	f.StringVar(&caFile, "ca-file", "", "the `file` with the server's CAs (default: the members' system roots)")
	f.StringVar(&d.ServerId, "server-id", "", "the `SPIFFE-ID` that the server must have, if it presents an SVID")
	f.BoolVar(&cleartext, "allow-cleartext-password", false, cleartextUsage)
	f.BoolVar(&d.NoTls, "no-tls", false, "connect without TLS, so that the network can read and change everything")
	f.DurationVar(&ttl, "ttl", time.Hour, "how long a login lasts unless it is extended")
	f.DurationVar(&maxTTL, "max-ttl", 0, maxTTLUsage)
	f.Int32Var(&d.Connections, "connections", 20, "how many connections one login may have")
	f.Int32Var(&d.MaxLogins, "max-logins", 1000, "how many logins the database may have")
	f.Int32Var(&d.MaxLoginsPerIdentity, "max-logins-per-identity", 0,
		"how many logins a SPIFFE ID may have (default 100)")
	f.BoolVar(&req.Replace, "replace", false, "replace all settings and the password of a database that was added")
	f.BoolVar(&req.Moved, "moved", false, "with --replace: the new address is the same server, with its logins")
	f.BoolVar(&req.SkipLoginTest, "skip-login-test", false, skipLoginTestUsage)
	cli.ReadFlags(f, cli.AsWord, "engine")
	_ = cmd.RegisterFlagCompletionFunc("engine", cobra.FixedCompletions(
		[]string{dblogin.PostgreSQL, dblogin.MariaDB, dblogin.MySQL}, cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

const definerNote = "run migrations with a permanent account, and use these logins only for applications that create " +
	"no objects. A trigger, view, routine or event that a login creates stops working when that login is withdrawn"

const actAsGroupUsage = "for PostgreSQL migrations: sessions run as the group, which then owns what they create; " +
	"--act-as-group=false turns it off"

const cleartextUsage = "send the password in clear text inside TLS if a PostgreSQL server asks for that, as for LDAP"

const maxTTLUsage = "the maximum lifetime of a login, including extensions; 0 means the same as --ttl"

func maxTTLSeconds(d time.Duration) (int64, error) {
	if d != 0 && d < time.Second {
		return 0, fmt.Errorf("%w: --max-ttl %v is too short. Give a duration such as 720h", identity.ErrInvalid, d)
	}
	return int64(d / time.Second), nil
}

const skipLoginTestUsage = "do not connect with a test login: for a server that accepts logins only from workloads"

func (a *admin) databaseUpdate() *cobra.Command {
	var passwordFile, caFile string
	var ttl, maxTTL time.Duration
	var actAsGroup, cleartext bool
	d := &adminv1.Database{}
	req := &adminv1.AddDatabaseRequest{Database: d}
	cmd := a.declare(&cobra.Command{
		Use: "update NAME", Short: "Change some settings of a database", Args: cobra.ExactArgs(1),
		Long: `Test and store the settings that you name. The others and the management account's password stay, and
existing logins keep their expiry and limits. --ttl and --max-ttl apply to their next extension. After a change of
--address, --ca-file, --no-tls, --connections or --act-as-group, they are replaced within --ttl instead of being
extended.

A Vault client may be unable to switch logins, so it keeps its login after a change of --connections, or if --ca-file
only gains certificates. While Vault clients have logins, the other changes need --accept vault-logins-expire, unless
you give --moved or the change only takes access away.

If the management account's password was changed in the database, give only --password-file.

A change of --address, --ca-file, --no-tls or --server-id needs --password-file, because the stored password is used
only with the server that it was given for. So does --allow-cleartext-password. If the password has been rotated, set a
new one in the database first.`,
		Example: `  countersign database update shop --ttl 2h
  countersign database update shop --password-file password`,
		ValidArgsFunction: a.completeDatabases,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			for _, pair := range [][2]string{
				{"address", "address"}, {"database", "database"}, {"group", "group"}, {"ca-file", "ca"},
				{"no-tls", "no_tls"}, {"ttl", "ttl_seconds"}, {"connections", "connections"},
				{"max-logins", "max_logins"}, {"max-logins-per-identity", "max_logins_per_identity"},
				{"max-ttl", "max_ttl_seconds"}, {"act-as-group", "act_as_group"}, {"server-id", "server_id"},
				{"allow-cleartext-password", "allow_cleartext_password"},
			} {
				if cmd.Flags().Changed(pair[0]) {
					req.Update = append(req.Update, pair[1])
				}
			}
			// A password is taken together with any other field, so it is named only if it comes alone.
			if len(req.Update) == 0 && passwordFile != "" {
				req.Update = []string{"password"}
			}
			if len(req.Update) == 0 {
				return fmt.Errorf("%w: nothing to update. Give a setting to change, such as --ttl 2h",
					identity.ErrInvalid)
			}
			if cmd.Flags().Changed("ttl") && ttl < time.Second {
				return fmt.Errorf("%w: --ttl %v is too short. Give a duration such as 1h", identity.ErrInvalid, ttl)
			}
			d.Name, d.TtlSeconds = args[0], int64(ttl/time.Second)
			if cmd.Flags().Changed("act-as-group") {
				d.ActAsGroup = &actAsGroup
			}
			if cmd.Flags().Changed("allow-cleartext-password") {
				d.AllowCleartextPassword = &cleartext
			}
			if d.MaxTtlSeconds, err = maxTTLSeconds(maxTTL); err != nil {
				return err
			}
			if d.Ca, err = readDatabaseCA(caFile); err != nil {
				return err
			}
			if passwordFile != "" {
				if req.Password, err = readPassword(passwordFile, cmd.InOrStdin()); err != nil {
					return err
				}
			}
			return a.showDatabase(cmd, func(ctx context.Context, c adminv1.DatabasesClient) (*adminv1.Database, error) {
				return c.AddDatabase(ctx, req)
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, brief: true, done: "Updated database NAME"})
	f := cmd.Flags()
	f.StringVar(&d.Address, "address", "", "the server's `HOST:PORT`, for members and workloads")
	f.StringVar(&d.Database, "database", "", "the database's `name` on the server")
	f.StringVar(&d.Group, "group", "", "the `role` whose rights the logins have")
	f.BoolVar(&actAsGroup, "act-as-group", false, actAsGroupUsage)
	f.StringVar(&passwordFile, "password-file", "",
		"the `file` with the management account's new password; - is standard input")
	f.StringVar(&caFile, "ca-file", "", "the `file` with the server's CAs; empty for the members' system roots")
	f.StringVar(&d.ServerId, "server-id", "", "the `SPIFFE-ID` that the server must have, if it presents an SVID")
	f.BoolVar(&cleartext, "allow-cleartext-password", false, cleartextUsage)
	f.BoolVar(&d.NoTls, "no-tls", false, "connect without TLS; --no-tls=false turns TLS on")
	f.DurationVar(&ttl, "ttl", 0, "how long a login lasts unless it is extended")
	f.DurationVar(&maxTTL, "max-ttl", 0, maxTTLUsage)
	f.Int32Var(&d.Connections, "connections", 0, "how many connections one login may have")
	f.Int32Var(&d.MaxLogins, "max-logins", 0, "how many logins the database may have")
	f.Int32Var(&d.MaxLoginsPerIdentity, "max-logins-per-identity", 0, "how many logins a SPIFFE ID may have")
	f.BoolVar(&req.Moved, "moved", false, "the new address is the same server, with its logins")
	f.BoolVar(&req.SkipLoginTest, "skip-login-test", false, skipLoginTestUsage)
	cli.AllowClearing(cmd, "ca-file", "server-id")
	return cmd
}

func readDatabaseCA(path string) (string, error) {
	if path == "" {
		return "", nil
	}
	ca, err := readFlagFile("--ca-file", path, dblogin.MaxCA)
	switch {
	case err != nil:
		return "", err
	case bytes.Contains(ca, []byte("PRIVATE KEY")):
		return "", fmt.Errorf("%w: --ca-file contains a private key. The file must contain only PEM certificates",
			identity.ErrInvalid)
	case len(ca) <= dblogin.MaxCA: // Target.Check refuses a longer one
		if ca, err = certfile.Portable(ca); err != nil {
			return "", fmt.Errorf("%w: --ca-file: %v", identity.ErrInvalid, err)
		}
	}
	return string(bytes.ToValidUTF8(ca, nil)), nil
}

// readPassword drops one line end. It does not read from a terminal, which would show the password.
func readPassword(path string, stdin io.Reader) (raw []byte, err error) {
	switch {
	case path != "-":
		raw, err = readFlagFile("--password-file", path, dblogin.MaxPassword+2)
	case isTerminal(stdin):
		err = fmt.Errorf("%w: the password of the database's management account is required. Pipe it to standard "+
			"input, or give --password-file", identity.ErrInvalid)
	default:
		raw, err = io.ReadAll(io.LimitReader(stdin, dblogin.MaxPassword+3))
	}
	if err != nil {
		return nil, err
	}
	// A longer file was cut off, and must stay too long.
	if len(raw) <= dblogin.MaxPassword+2 {
		if raw, err = textfile.Decode(raw); err != nil {
			return nil, fmt.Errorf("%w: reading the password: %w", identity.ErrInvalid, err)
		}
	}
	raw = bytes.TrimSuffix(bytes.TrimSuffix(raw, []byte("\n")), []byte("\r"))
	if err := dblogin.CheckPassword(string(raw)); err != nil {
		return nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	return raw, nil
}

// readFlagFile reads one byte more than the limit, for the caller's check to refuse. Its error leaves out the path,
// which may be a password that was typed in the wrong place.
func readFlagFile(flag, path string, limit int64) ([]byte, error) {
	f, err := os.Open(path)
	if failed, ok := errors.AsType[*os.PathError](err); ok {
		return nil, fmt.Errorf("cannot open the file given with %s: %w", flag, failed.Err)
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, limit+1))
}
