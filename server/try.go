package server

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/admin/adminapi"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/write"
)

// trials serves Preview.Try. It runs a call's real handler in a txn.Trial, which ends at the handler's first write.
type trials struct {
	rpc      *rpc.Server
	byMethod map[string]trial
}

// trial is a call that can be tried.
type trial struct {
	request func() proto.Message
	run     func(context.Context, proto.Message) (*adminv1.PreviewResponse, error)
}

// addTrial lets a method be tried. Before its first write, its handler must change nothing, here or elsewhere.
func addTrial[M any, Req interface {
	*M
	proto.Message
}, Resp any](t trials, method string, handler func(context.Context, Req) (Resp, error), summary func(Req) string) {
	t.byMethod[method] = trial{
		request: func() proto.Message { return Req(new(M)) },
		run: func(ctx context.Context, req proto.Message) (*adminv1.PreviewResponse, error) {
			report, wrote, err := write.Try(ctx, handler, req.(Req))
			if err != nil {
				return nil, err
			} else if !wrote {
				return report.Response("nothing would change"), nil
			}
			return report.Response(identity.Printable(summary(req.(Req)))), nil
		},
	}
}

// says returns a summary whose format has one %s, for the name in the request.
func says[Req interface{ GetName() string }](format string) func(Req) string {
	return func(req Req) string { return fmt.Sprintf(format, req.GetName()) }
}

// Try says whether a call would succeed, and what it would do.
func (t trials) Try(ctx context.Context, in *adminv1.TryRequest) (*adminv1.PreviewResponse, error) {
	defer clear(in.Request) // it may hold a secret
	call, ok := t.byMethod[in.Method]
	if !ok {
		return nil, fmt.Errorf("%w: this member does not support a dry run of %.100q", identity.ErrInvalid, in.Method)
	}
	req := call.request()
	if err := proto.Unmarshal(in.Request, req); err != nil {
		return nil, fmt.Errorf("%w: the dry run of %s failed, because the member cannot decode the request",
			identity.ErrInvalid, in.Method)
	}
	e := t.rpc.EventOfPart(ctx, in.Method, req)
	rpc.About(ctx, "", audit.Detail{Key: "of", Value: string(e.Action)})
	for _, subject := range e.Subjects {
		rpc.About(ctx, subject)
	}
	set, err := t.rpc.ScopesOfPart(ctx, in.Method, req)
	if err != nil {
		return nil, err
	}
	if set != nil { // Try itself needs only the role reader, which the caller may have in more scopes
		ctx = scope.With(ctx, set)
	}
	return call.run(ctx, req)
}

func (s *Server) newTrials() trials {
	t := trials{s.rpc, map[string]trial{}}
	s.addSecretTrials(t)
	addTrial(t, adminv1.Upgrades_FinishUpgrade_FullMethodName, s.membership.FinishUpgrade,
		func(*adminv1.FinishUpgradeRequest) string {
			return "the cluster's feature level would be raised, which rules out a rollback to the earlier release"
		})
	addTrial(t, adminv1.BackupKeys_SetBackupKey_FullMethodName, s.backupKeys().SetBackupKey,
		func(*adminv1.SetBackupKeyRequest) string {
			return "the cluster would encrypt its backups with this key"
		})
	addTrial(t, adminv1.Admin_CreateToken_FullMethodName, s.adminAPI.CreateToken,
		func(r *adminv1.CreateTokenRequest) string {
			if r.Replace != "" {
				return "a join token would be created to replace " + r.Replace + ". A dead member would be removed " +
					"at once, and an agent would be evicted when the token is used"
			}
			return "a join token would be created for one " + r.Purpose
		})
	addTrial(t, adminv1.JoinTokens_RevokeJoinToken_FullMethodName,
		adminapi.Tokens{Service: s.adminAPI, Store: s.cfg.State}.RevokeJoinToken,
		says[*adminv1.RevokeJoinTokenRequest]("join token %s would be revoked"))
	addTrial(t, adminv1.Roles_PutRoleBinding_FullMethodName, s.people.PutRoleBinding,
		func(r *adminv1.PutRoleBindingRequest) string {
			return "role binding " + r.Binding.GetName() + " would give the role " + r.Binding.GetRole()
		})
	addTrial(t, adminv1.Roles_DeleteRoleBinding_FullMethodName, s.people.DeleteRoleBinding,
		says[*adminv1.DeleteRoleBindingRequest]("role binding %s would be deleted, and its sessions would end"))
	addTrial(t, adminv1.Scopes_CreateScope_FullMethodName, s.scopes.CreateScope,
		says[*adminv1.Scope]("scope %s would be created"))
	addTrial(t, adminv1.Scopes_UpdateScope_FullMethodName, s.scopes.UpdateScope,
		says[*adminv1.Scope]("scope %s would be updated"))
	addTrial(t, adminv1.Scopes_DeleteScope_FullMethodName, s.scopes.DeleteScope,
		says[*adminv1.ScopeRequest]("scope %s would be deleted"))
	addTrial(t, adminv1.Revocations_CreateRevocation_FullMethodName, s.revoking.CreateRevocation,
		func(*adminv1.CreateRevocationRequest) string { return "a revocation would be created" })
	addTrial(t, adminv1.Revocations_DeleteRevocation_FullMethodName, s.revoking.DeleteRevocation,
		says[*adminv1.RevocationRequest]("the revocation of %s would be deleted"))
	addTrial(t, adminv1.ACME_CreateACMEAccount_FullMethodName, s.accounts.CreateACMEAccount,
		func(r *adminv1.CreateACMEAccountRequest) string {
			return "ACME account " + r.Account.GetName() + " would be created"
		})
	addTrial(t, adminv1.ACME_UpdateACMEAccount_FullMethodName, s.accounts.UpdateACMEAccount,
		says[*adminv1.ACMEAccount]("ACME account %s would be updated"))
	addTrial(t, adminv1.ACME_RekeyACMEAccount_FullMethodName, s.accounts.RekeyACMEAccount,
		func(r *adminv1.RekeyACMEAccountRequest) string {
			if r.KeepClients {
				return "ACME account " + r.Name + " would get a new key, and keep its clients"
			}
			return "ACME account " + r.Name + " would get a new key, and its clients would have to join again"
		})
	addTrial(t, adminv1.ACME_DeleteACMEAccount_FullMethodName, s.accounts.DeleteACMEAccount,
		says[*adminv1.DeleteACMEAccountRequest]("ACME account %s would be deleted"))
	addTrial(t, adminv1.ACME_RemoveACMEClient_FullMethodName, s.accounts.RemoveACMEClient,
		says[*adminv1.RemoveACMEClientRequest]("the client would be removed from ACME account %s"))
	return t
}

func (s *Server) addSecretTrials(t trials) {
	addTrial(t, adminv1.Secrets_PutSecret_FullMethodName, s.secrets.PutSecret,
		says[*secretv1.PutRequest]("secret %s would get a new version"))
	addTrial(t, adminv1.Secrets_DestroySecret_FullMethodName, s.secrets.DestroySecret,
		func(r *adminv1.DestroySecretRequest) string {
			if r.Version != 0 {
				return fmt.Sprintf("version %d of secret %s would be destroyed", r.Version, r.Name)
			}
			return "secret " + r.Name + " would be destroyed, with all its versions"
		})
	s.addReadersToDestroy(t)
	addTrial(t, adminv1.Transit_CreateTransitKey_FullMethodName, s.transit.CreateTransitKey,
		says[*adminv1.CreateTransitKeyRequest]("transit key %s would be created"))
	addTrial(t, adminv1.Transit_RotateTransitKey_FullMethodName, s.transit.RotateTransitKey,
		says[*adminv1.TransitKeyRequest]("transit key %s would get a new version"))
	addTrial(t, adminv1.Transit_UpdateTransitKey_FullMethodName, s.transit.UpdateTransitKey,
		func(r *adminv1.UpdateTransitKeyRequest) string {
			return fmt.Sprintf("the minimum version of transit key %s would be %d", r.Name, r.MinVersion)
		})
	addTrial(t, adminv1.Transit_DeleteTransitKey_FullMethodName, s.transit.DeleteTransitKey,
		says[*adminv1.TransitKeyRequest]("transit key %s would be deleted, and data encrypted with it could no "+
			"longer be decrypted"))
	addTrial(t, adminv1.Databases_AddDatabase_FullMethodName, s.databases.AddDatabase,
		func(r *adminv1.AddDatabaseRequest) string {
			return "database " + r.Database.GetName() + " would be saved if a test login succeeds (a dry run does " +
				"not try the login)"
		})
	addTrial(t, adminv1.Databases_DeleteDatabase_FullMethodName, s.databases.DeleteDatabase,
		func(r *adminv1.DeleteDatabaseRequest) string {
			if r.Abandon {
				return "database " + r.Name + " would be removed from Countersign, and its logins would stay in the " +
					"database"
			}
			return "database " + r.Name + " would be removed from Countersign once its logins have been dropped"
		})
}
