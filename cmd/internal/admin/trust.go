package admin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// callTrust is like call, for the Trust service, which changes authorities.
func (a *admin) callTrust(cmd *cobra.Command, f func(context.Context, adminv1.TrustClient) error) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewTrustClient(conn))
	})
}

// kindFlag adds --kind.
func kindFlag(cmd *cobra.Command, kind *string, standard string) {
	cmd.Flags().StringVar(kind, "kind", standard, "the kind of authority: x509 or jwt")
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "kind")
	_ = cmd.RegisterFlagCompletionFunc("kind",
		cobra.FixedCompletions([]string{"x509", "jwt"}, cobra.ShellCompDirectiveNoFileComp))
}

// durationIfSet returns a duration flag's value, or nil if the flag was not given.
func durationIfSet(cmd *cobra.Command, flag string, d time.Duration) *durationpb.Duration {
	if !cmd.Flags().Changed(flag) {
		return nil
	}
	return durationpb.New(d)
}

// trustCommands returns the commands that manage the life cycle of authorities.
func trustCommands(a *admin) []*cobra.Command {
	return []*cobra.Command{rotateCommand(a), rotationStatusCommand(a), rotationChangeCommand(a), rollbackCommand(a),
		stepCommand(a, "prepare", "Create a new authority and add it to the bundle, without signing with it yet", "",
			"Prepared", adminv1.TrustClient.PrepareAuthority),
		stepCommand(a, "activate", "Start signing with the prepared authority, once everyone trusts it", "[ID]",
			"Activated", adminv1.TrustClient.ActivateAuthority),
		taintCommand(a, "bundle"),
		stepCommand(a, "revoke", "Remove an old authority from the bundle, once no valid SVID depends on it", "[ID]",
			"Revoked", adminv1.TrustClient.RevokeAuthority),
		allowRootCommand(a),
	}
}

func rotateCommand(a *admin) *cobra.Command {
	var req adminv1.RotateRequest
	var ack, use time.Duration
	var watch bool
	cmd := a.declare(&cobra.Command{
		Use: "rotate", Short: "Replace the X.509 or JWT authority without downtime", Args: cobra.NoArgs,
		Long: `Replace the X.509 or JWT authority without downtime. docs/operate/rotation.md is the guide.
A rotation has three phases:

  prepare   the leader creates a new authority and adds it to the trust bundle
  activate  the new authority starts signing, once all agents, members and downstream clusters have that bundle
  revoke    the old authority is removed from the bundle, once no valid SVID depends on it

The rotation continues after this command exits. countersign bundle rollback undoes it until the old authority is
revoked. Existing SVIDs are renewed at half of their lifetime as usual, or immediately with --taint.

If a scheduled rotation is waiting for its date, this command replaces it, and discards its prepared key.
To sign with that key instead, use countersign bundle activate.

The rotation waits for a stopped agent until the agent returns or a deadline passes (--ack-deadline, --use-deadline).
To skip the agent, name it with --ignore, here or in countersign bundle change.

--algorithm changes the algorithm, which later rotations then keep. The command is refused until all members and all
connected agents and proxies can use it. ml-dsa-65 is a preview, and needs --accept: first check the programs that
--dry-run lists. docs/operate/algorithms.md is the guide.

Under countersign dev, a rotation takes seconds: the deadlines default to 10s and 15s, and --taint is implied unless you
give --use-deadline.`,
		Example: `  countersign bundle rotate --watch
  countersign bundle rotate --kind jwt --watch
  countersign bundle rotate --taint --ack-deadline 10m --watch
  countersign bundle rotate --algorithm ec-p384 --watch
  countersign bundle rotate --dry-run`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			req.AckDeadline, req.UseDeadline =
				durationIfSet(cmd, "ack-deadline", ack), durationIfSet(cmd, "use-deadline", use)
			if err := a.refuseOldMember(cmd, "algorithm"); err != nil {
				return err
			}
			return a.rotate(cmd, &req, watch)
		},
	}, behaviour{ignore: &req.Ignore, dryRun: true, strict: true})
	kindFlag(cmd, &req.Kind, "x509")
	cmd.Flags().DurationVar(&ack, "ack-deadline", 24*time.Hour,
		"how long to wait for agents to acknowledge the new authority before continuing without them (0: no limit)")
	cmd.Flags().DurationVar(&use, "use-deadline", 0,
		"how long to wait for old SVIDs to be replaced before revoking the old authority anyway (0: no limit)")
	cmd.Flags().StringVar(&req.Algorithm, "algorithm", "",
		"change to ec-p256, ec-p384 or ml-dsa-65, instead of keeping the active authority's algorithm")
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "algorithm")
	_ = cmd.RegisterFlagCompletionFunc("algorithm",
		cobra.FixedCompletions([]string{"ec-p256", "ec-p384", "ml-dsa-65"}, cobra.ShellCompDirectiveNoFileComp))
	cmd.Flags().BoolVar(&req.Accept, "accept", false,
		"with --algorithm ml-dsa-65: accept that programs without support for it will fail")
	cmd.Flags().BoolVar(&req.Taint, "taint", false,
		"renew the old authority's SVIDs immediately, instead of at half of their lifetime")
	cmd.Flags().BoolVar(&watch, "watch", false, "show progress until the rotation ends")
	return cmd
}

// refuseOldMember fails if a flag is given that a member of 0.11.0 would silently ignore. Such a member names no
// authority's algorithm.
func (a *admin) refuseOldMember(cmd *cobra.Command, flag string) error {
	if !cmd.Flags().Changed(flag) {
		return nil
	}
	return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
		res, err := c.ListAuthorities(ctx, &adminv1.Empty{})
		if all := res.GetAuthorities(); len(all) > 0 && all[0].Algorithm == "" {
			return fmt.Errorf("%w: the member is too old for --%s. Upgrade all members first",
				identity.ErrPrecondition, flag)
		}
		return err
	})
}

// rotate starts a rotation and optionally watches it.
func (a *admin) rotate(cmd *cobra.Command, req *adminv1.RotateRequest, watch bool) error {
	var res *adminv1.Rotation
	if err := a.callTrust(cmd, func(ctx context.Context, c adminv1.TrustClient) (err error) {
		if err := refuseRotation(ctx, cmd, c, req); err != nil {
			return err
		}
		res, err = c.Rotate(ctx, req)
		return err
	}); err != nil {
		return err
	}
	started := fmt.Sprintf("Started the rotation of %s authority %s", res.Kind, res.OldAuthority)
	if watch && !isDryRun(cmd) {
		cli.Linef(cmd.ErrOrStderr(), "%s", started)
		if req.Compromised != "" {
			printReason(cmd.ErrOrStderr(), res)
		}
		printTasks(cmd.ErrOrStderr(), res)
		return a.watchRotation(cmd, req.Kind, true)
	}
	a.confirm("%s. It continues automatically. To follow it, run: `countersign bundle status --kind %s --watch`",
		started, res.Kind)
	err := a.printRotations(cmd, &adminv1.RotationList{Rotations: []*adminv1.Rotation{res}})
	if err == nil && res.Refusal != "" {
		return errors.New(oneLine(res.Refusal))
	}
	return err
}

func rotationStatusCommand(a *admin) *cobra.Command {
	var kind string
	var watch bool
	cmd := &cobra.Command{
		Use: "status", Short: "Show the progress of rotations, and what they are waiting for", Args: cobra.NoArgs,
		Example: "  countersign bundle status\n  countersign bundle status --kind x509 --watch",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if watch && kind != "" {
				return a.watchRotation(cmd, kind, false)
			}
			var res *adminv1.RotationList
			if err := a.callTrust(cmd, func(ctx context.Context, c adminv1.TrustClient) (err error) {
				res, err = c.GetRotation(ctx, &adminv1.RotationRequest{Kind: kind, Holders: true})
				return err
			}); err != nil {
				return err
			}
			if !watch {
				return a.printRotations(cmd, res)
			}
			running, err := runningKind(res)
			if err != nil {
				return err
			}
			return a.watchRotation(cmd, running, false)
		},
	}
	kindFlag(cmd, &kind, "")
	cmd.Flags().BoolVar(&watch, "watch", false, "show progress until the rotation ends")
	return cmd
}

// runningKind returns the kind of the only rotation that is under way. A scheduled rotation that waits for its date
// counts only if there is no other.
func runningKind(all *adminv1.RotationList) (string, error) {
	var kinds, scheduled []string
	for _, r := range all.Rotations {
		switch {
		case r.Phase == string(identity.RotationDone), r.Phase == string(identity.RotationRolledBack):
		case r.NotBefore.AsTime().After(time.Now()):
			scheduled = append(scheduled, r.Kind)
		default:
			kinds = append(kinds, r.Kind)
		}
	}
	if len(kinds) == 0 {
		kinds = scheduled
	}
	if len(kinds) == 0 {
		return "", fmt.Errorf("%w: there is nothing to watch, because no rotation is in progress. "+
			"To see the last rotations, run: `countersign bundle status`", identity.ErrInvalid)
	}
	if len(kinds) > 1 {
		return "", fmt.Errorf("%w: --watch cannot choose a rotation, because %d are in progress. Add --kind x509 or "+
			"--kind jwt",
			identity.ErrInvalid, len(kinds))
	}
	return kinds[0], nil
}

func rotationChangeCommand(a *admin) *cobra.Command {
	var req adminv1.ChangeRotationRequest
	var ack, use time.Duration
	cmd := a.declare(&cobra.Command{
		Use: "change", Short: "Change a running rotation's deadlines, or stop it waiting for an agent or member",
		Args: cobra.NoArgs,
		Example: `  countersign bundle change --ignore spiffe://example.org/countersign/agent/kube/prod/node-7
  countersign bundle change --kind jwt --ack-deadline 1h`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			req.AckDeadline, req.UseDeadline =
				durationIfSet(cmd, "ack-deadline", ack), durationIfSet(cmd, "use-deadline", use)
			if len(req.Ignore) == 0 && req.AckDeadline == nil && req.UseDeadline == nil {
				return fmt.Errorf("%w: nothing to change. Give --ignore, --ack-deadline or --use-deadline",
					identity.ErrInvalid)
			}
			var res *adminv1.Rotation
			if err := a.callTrust(cmd, func(ctx context.Context, c adminv1.TrustClient) (err error) {
				if err := refuseDeadline(ctx, cmd, c, &req); err != nil {
					return err
				}
				res, err = c.ChangeRotation(ctx, &req)
				return err
			}); err != nil {
				return err
			}
			warn(cmd, passedDeadline(res, time.Now())...)
			a.confirm("Updated the rotation of %s authority %s", res.Kind, res.OldAuthority)
			return a.printRotations(cmd, &adminv1.RotationList{Rotations: []*adminv1.Rotation{res}})
		},
	}, behaviour{ignore: &req.Ignore, strict: true})
	kindFlag(cmd, &req.Kind, "x509")
	cmd.Flags().DurationVar(&ack, "ack-deadline", 0,
		"how long to wait for acknowledgements, from the start of the activate phase (0: no limit)")
	cmd.Flags().DurationVar(&use, "use-deadline", 0,
		"how long to wait for old SVIDs to be replaced, from the start of the revoke phase (0: no limit)")
	return cmd
}

func rollbackCommand(a *admin) *cobra.Command {
	var req adminv1.RollbackRequest
	cmd := a.declare(&cobra.Command{
		Use: "rollback", Short: "Undo a running rotation", Args: cobra.NoArgs,
		Long: `Undo a running rotation. If the new authority has not started signing, it is dropped. Otherwise the old authority signs
again, and the new one is revoked once no valid SVID depends on it. A revoked authority cannot be brought back.
A second rollback changes nothing.

With --now, agents replace the new authority's SVIDs at once, and that authority is revoked after 10 seconds at the
latest. The output names whoever is cut off. --now also hurries a rollback that is already under way.`,
		Example: "  countersign bundle rollback\n  countersign bundle rollback --kind jwt --dry-run",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := a.refuseOldMember(cmd, "now"); err != nil {
				return err
			}
			var res *adminv1.Rotation
			if err := a.callTrust(cmd, func(ctx context.Context, c adminv1.TrustClient) (err error) {
				if err := warnOfRollback(ctx, cmd, c, &req); err != nil {
					return err
				}
				res, err = c.Rollback(ctx, &req)
				return err
			}); err != nil {
				return err
			}
			if res.Phase == string(identity.RotationRolledBack) {
				a.confirm("Rolled back the rotation of %s authority %s", res.Kind, res.OldAuthority)
			} else { // the authorities have swapped places
				a.confirm("Rolled back to %s authority %s", res.Kind, res.NewAuthority)
			}
			return a.printRotations(cmd, &adminv1.RotationList{Rotations: []*adminv1.Rotation{res}})
		},
	}, behaviour{dryRun: true, strict: true})
	kindFlag(cmd, &req.Kind, "x509")
	cmd.Flags().BoolVar(&req.Now, "now", false, "withdraw the new authority at once, even if valid SVIDs depend on it")
	cmd.Flags().BoolVar(&req.Force, "force", false, "roll back even if the old authority is tainted")
	return cmd
}

// markDryRun heads the table of a dry run, which otherwise looks like that of a real change.
func (a *admin) markDryRun(cmd *cobra.Command) {
	if isDryRun(cmd) && !a.out.JSON() {
		cli.Linef(cmd.OutOrStdout(), "Dry run: nothing was changed")
	}
}

// step is one change of an authority.
type step = func(adminv1.TrustClient, context.Context, *adminv1.AuthorityRequest,
	...grpc.CallOption) (*adminv1.AuthorityResponse, error)

func stepCommand(a *admin, name, short, arg, done string, do step) *cobra.Command {
	var req adminv1.AuthorityRequest
	args, ignore := cobra.MaximumNArgs(1), &req.Ignore
	if arg == "" {
		args, ignore = cobra.NoArgs, nil
	}
	cmd := a.declare(&cobra.Command{
		Use: strings.TrimSpace(name + " " + arg), Short: short, Args: args,
		Long: short + `.

This is one step of a manual rotation; countersign bundle rotate runs all the steps. If an agent, member or downstream
cluster is not ready for the step, the command refuses and names it. Steps that take an ID need it only if more than one
authority qualifies.`,
		Example: "  countersign bundle " + name + " --kind x509\n  countersign bundle " + name +
			" --kind jwt --dry-run",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				req.Id = args[0]
			}
			return a.step(cmd, &req, done, do)
		},
	}, behaviour{ignore: ignore, dryRun: true, strict: true})
	if arg != "" {
		cmd.ValidArgsFunction = a.completeAuthorities
		cmd.Flags().BoolVar(&req.Force, "force", false,
			"take the step even if agents, members or downstream clusters are not ready")
	}
	kindFlag(cmd, &req.Kind, "x509")
	return cmd
}

func (a *admin) step(cmd *cobra.Command, req *adminv1.AuthorityRequest, done string, do step) error {
	var res *adminv1.AuthorityResponse
	if err := a.callTrust(cmd, func(ctx context.Context, c adminv1.TrustClient) (err error) {
		if err := refuseStep(ctx, cmd, c, do, req); err != nil {
			return err
		}
		res, err = do(c, ctx, req)
		return err
	}); err != nil {
		return err
	}
	a.markDryRun(cmd)
	a.confirm("%s %s authority %s", done, res.Kind, res.Id)
	err := a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
		t := cli.Table{Rows: [][]string{{"Authority:", orDash(res.Id)}, {"Kind:", res.Kind}, {"State:", res.State}}}
		t.Rows = append(t.Rows, gateRows(res.Gate, nil, time.Now())...)
		t.Rows = append(t.Rows, holderRows(res.Holders)...)
		return t
	})
	if err == nil && res.Refusal != "" {
		return errors.New(oneLine(res.Refusal))
	}
	return err
}

// taintCommand belongs to the bundle group with the other steps, and to the authority group, where an operator looks
// first after a compromise.
func taintCommand(a *admin, group string) *cobra.Command {
	var req adminv1.AuthorityRequest
	var use, ack time.Duration
	var now, watch bool
	cmd := a.declare(&cobra.Command{
		Use: "taint [ID]", Short: "Force the renewal of all SVIDs that an old or compromised authority signed",
		Args: cobra.MaximumNArgs(1),
		Long: `Mark an authority that no longer signs as tainted. Agents then renew all SVIDs that it signed, spread over a short time,
instead of at half of their lifetime. The authority stays in the trust bundle until it is revoked.

If the active authority is compromised, use --now. It starts an emergency rotation:

  1. A new authority starts signing as soon as the connected agents trust it (at the latest after --ack-deadline).
  2. All SVIDs of the compromised authority are renewed, in downstream clusters too.
  3. The compromised authority is revoked when no valid SVID depends on it (at the latest after --use-deadline).

--now also taints and revokes all earlier authorities of that kind that are still trusted. With the ID of an earlier
authority, it does only that, and the active authority keeps signing.

docs/fix/stolen-authority.md says what to do afterwards.`,
		Example: strings.ReplaceAll(`  countersign GROUP taint --kind x509
  countersign GROUP taint --now --watch
  countersign GROUP taint --now --kind jwt --use-deadline 10m`, "GROUP", group),
		ValidArgsFunction: a.completeAuthorities,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				req.Id = args[0]
			}
			active := ""
			if now {
				var err error
				if active, err = a.activeAuthority(cmd, req.Kind); err != nil {
					return err
				}
			}
			if !now || req.Id != "" && req.Id != active {
				if now {
					req.Compromised, req.UseDeadline = req.Id, durationIfSet(cmd, "use-deadline", use)
				}
				err := a.step(cmd, &req, "Tainted", adminv1.TrustClient.TaintAuthority)
				if err != nil || !now || isDryRun(cmd) {
					return err
				}
				return a.followRevocation(cmd, &req, watch)
			}
			return a.rotate(cmd, &adminv1.RotateRequest{
				Kind: req.Kind, Compromised: active, Ignore: req.Ignore,
				AckDeadline: durationIfSet(cmd, "ack-deadline", ack),
				UseDeadline: durationIfSet(cmd, "use-deadline", use),
			}, watch)
		},
	}, behaviour{argument: cli.AsID, ignore: &req.Ignore, dryRun: true, strict: true})
	kindFlag(cmd, &req.Kind, "x509")
	cmd.Flags().BoolVar(&now, "now", false,
		"the authority is compromised: revoke it and all earlier ones, and replace it if it is active")
	cmd.Flags().DurationVar(&ack, "ack-deadline", 10*time.Second,
		"with --now: how long to wait for agents to acknowledge the new authority")
	cmd.Flags().DurationVar(&use, "use-deadline", time.Hour,
		"with --now: how long to wait for renewals before revoking the compromised authority anyway")
	cmd.Flags().BoolVar(&watch, "watch", false, "with --now: show progress until the rotation ends")
	return cmd
}

// followRevocation describes the rotation that revokes an authority which was tainted by its ID, and optionally waits
// for its end. It adds nothing to the standard output, which already has the result of the taint.
func (a *admin) followRevocation(cmd *cobra.Command, req *adminv1.AuthorityRequest, watch bool) error {
	var res *adminv1.RotationList
	err := a.callTrust(cmd, func(ctx context.Context, c adminv1.TrustClient) (err error) {
		res, err = c.GetRotation(ctx, &adminv1.RotationRequest{Kind: req.Kind})
		return err
	})
	if err != nil && watch {
		return fmt.Errorf("the authority was tainted, but --watch cannot show the progress of its revocation: %w", err)
	}
	for _, r := range res.GetRotations() {
		ended := r.Phase == string(identity.RotationDone) || r.Phase == string(identity.RotationRolledBack)
		if !r.Taint || (ended && r.OldAuthority != req.Id) {
			continue
		}
		printReason(cmd.ErrOrStderr(), r)
		if watch {
			last, err := a.awaitRotation(cmd, req.Kind)
			if err != nil {
				return err
			}
			return reportRotationEnd(cmd, last)
		}
	}
	cli.Messagef(cmd.ErrOrStderr(), "To see whether the authority is revoked yet, run: `countersign authority list`")
	return nil
}

func (a *admin) activeAuthority(cmd *cobra.Command, kind string) (string, error) {
	var res *adminv1.ListAuthoritiesResponse
	if err := a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) (err error) {
		res, err = c.ListAuthorities(ctx, &adminv1.Empty{})
		return err
	}); err != nil {
		return "", err
	}
	for _, x := range res.Authorities {
		if x.Kind == kind && x.State == string(identity.AuthorityActive) {
			return x.Id, nil
		}
	}
	return "", fmt.Errorf("%w: there is no active %s authority", identity.ErrNotFound, kind)
}

// completeAuthorities names the authorities of the live cluster.
func (a *admin) completeAuthorities(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.complete(cmd, args, func(ctx context.Context, c adminv1.AdminClient) (out []string, err error) {
		res, err := c.ListAuthorities(ctx, &adminv1.Empty{})
		for _, x := range res.GetAuthorities() {
			out = append(out, x.Id+"\t"+x.Kind+", "+x.State)
		}
		return out, err
	})
}

// watchPause is how long a watch waits before it connects again.
const watchPause = time.Second

// watchRotation shows a rotation's progress, and then its result. If this command has started the rotation, it fails
// when somebody rolls that back.
func (a *admin) watchRotation(cmd *cobra.Command, kind string, started bool) error {
	last, err := a.awaitRotation(cmd, kind)
	if err != nil {
		return err
	}
	if a.out.JSON() {
		return a.out.Print(cmd.OutOrStdout(), last, nil)
	}
	if goesBack(last) && !started {
		printHolders(cmd.ErrOrStderr(), last)
		cli.Linef(cmd.OutOrStdout(), "Rolled back to %s authority %s", last.Kind, last.NewAuthority)
		return nil
	}
	if err := reportRotationEnd(cmd, last); err != nil {
		return err
	}
	cli.Linef(cmd.OutOrStdout(), "Replaced %s authority %s with %s",
		last.GetKind(), orDash(last.GetOldAuthority()), last.GetNewAuthority())
	return nil
}

// reportRotationEnd prints whom a finished rotation has reached. It returns an error if the rotation was rolled back.
func reportRotationEnd(cmd *cobra.Command, last *adminv1.Rotation) error {
	rejectedIsGone := goesBack(last) && last.Taint // which is what the taint was for
	if last.GetPhase() == string(identity.RotationRolledBack) || (goesBack(last) && !rejectedIsGone) {
		return fmt.Errorf("%w: the rotation was rolled back, so the authority was not replaced (%s)",
			identity.ErrPrecondition, describeReason(last.Why))
	}
	printHolders(cmd.ErrOrStderr(), last)
	return nil
}

// awaitRotation shows a rotation's progress until it ends. It reconnects if the member goes down, because the rotation
// continues.
func (a *admin) awaitRotation(cmd *cobra.Command, kind string) (*adminv1.Rotation, error) {
	p := newRotationProgress(cmd.ErrOrStderr())
	var last *adminv1.Rotation
	for {
		before := last
		err := a.connectFor(cmd, 0, func(ctx context.Context, conn *grpc.ClientConn) error {
			stream, err := adminv1.NewTrustClient(conn).WatchRotation(ctx,
				&adminv1.RotationRequest{Kind: kind, Holders: true})
			for err == nil {
				var r *adminv1.Rotation
				if r, err = stream.Recv(); err == nil {
					last = r
					p.show(r)
				}
			}
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		})
		if revokedUnderCaller(last, err) {
			last, err = proto.CloneOf(last), nil
			last.Phase, last.Gate, last.Deadline = string(identity.RotationDone), nil, nil
			if last.Taint {
				p.note("To see which clients may still trust the old authority, run: `countersign bundle status`")
			}
		}
		switch {
		case err == nil:
			p.end()
			return last, nil
		case cmd.Context().Err() != nil:
			p.end()
			return nil, stoppedWatching(kind)
		case errors.Is(err, identity.ErrUnauthenticated) && last != before: // the SVID may have a successor
			continue
		case !errors.Is(err, identity.ErrUnavailable), last == nil:
			p.end()
			return nil, err
		}
		p.note("Lost the connection to the member. The rotation continues. Reconnecting...")
		if !retry.Sleep(cmd.Context(), watchPause) {
			return nil, stoppedWatching(kind)
		}
	}
}

// revokedUnderCaller reports whether a watch has ended because the rotation took its last step. That revokes the old
// authority, and so the SVID with which a remote caller began to watch. The member then tells that caller nothing more.
func revokedUnderCaller(last *adminv1.Rotation, err error) bool {
	return last.GetKind() == "x509" && errors.Is(err, identity.ErrDenied) &&
		errors.Is(err, errcode.ErrUntrustedAuthority)
}

func stoppedWatching(kind string) error {
	return fmt.Errorf("stopped watching, but the rotation continues. To watch it again, run: `countersign bundle "+
		"status --kind %s --watch`", kind)
}
