package admin

import (
	"context"
	"errors"
	"io"
	"regexp"
	"strings"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

const (
	pageSize = 1000
	idLength = 26 // of the IDs that members make: base32 in upper case
	// safeLength leaves 20 random bits in a prefix even where the first eight characters of an ID tell the time.
	safeLength = 12
)

// withPrefix returns the names that begin with given.
func withPrefix[T any](given string, all []T, name func(T) string) (out []string) {
	for _, x := range all {
		if strings.HasPrefix(name(x), given) {
			out = append(out, name(x))
		}
	}
	return out
}

// entryNames are also found by their whole SPIFFE ID.
func entryNames() nameKind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) (ids []string, _ string, _ error) {
		res, err := adminv1.NewAdminClient(conn).ListEntries(ctx,
			&adminv1.ListRequest{PageSize: pageSize, PageToken: token})
		for _, e := range res.GetEntries() {
			if strings.HasPrefix(strings.ToUpper(e.Id), strings.ToUpper(given)) ||
				e.SpiffeId == given || e.SpiffeId == "spiffe://"+given {
				ids = append(ids, e.Id)
			}
		}
		return ids, res.GetNextPageToken(), err
	}
	whole := func(given string) bool {
		return len(given) >= idLength && !strings.Contains(given, "/") && given == strings.ToUpper(given)
	}
	return nameKind{plural: "entries", page: page, whole: whole, certain: func(_, _ string) bool { return true }}
}

// entryNamesToChange refuses a prefix so short that it may fit another entry once the one that was meant is gone.
func entryNamesToChange() nameKind {
	k := entryNames()
	k.shortest = safeLength
	return k
}

// agentNames are also found without the part that all their IDs share, as in kube/prod/node-7.
func agentNames() nameKind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) (ids []string, _ string, _ error) {
		res, err := adminv1.NewAdminClient(conn).ListAgents(ctx,
			&adminv1.ListRequest{PageSize: pageSize, PageToken: token})
		for _, g := range res.GetAgents() {
			if strings.HasPrefix(g.Id, given) || strings.HasPrefix(ownPart(g.Id), given) {
				ids = append(ids, g.Id)
			}
		}
		return ids, res.GetNextPageToken(), err
	}
	return nameKind{plural: "agents", page: page}
}

func ownPart(agentID string) string {
	_, own, _ := strings.Cut(agentID, "/countersign/agent/")
	return own
}

// shortIntentionID has at least 30 of the random bits of an ID that a member has made, and not all of them.
var shortIntentionID = regexp.MustCompile(`^[A-Z2-7]{6,25}$`)

// shortens reports whether given is a short form of an ID that a member has made. The beginning of an ID that somebody
// has chosen is none: web may be the whole ID of a rule that is gone, beside web-api.
func shortens(given, id string) bool {
	return shortIntentionID.MatchString(given) && strings.HasPrefix(id, given) &&
		len(id) == idLength && shortIntentionID.MatchString(id[1:])
}

func intentionNames() nameKind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) (ids []string, _ string, _ error) {
		res, err := adminv1.NewIntentionsClient(conn).ListIntentions(ctx,
			&adminv1.ListIntentionsRequest{PageSize: pageSize, PageToken: token})
		short := shortIntentionID.MatchString(given)
		for _, r := range res.GetIntentions() {
			resembles := !short && strings.HasPrefix(strings.ToUpper(r.Id), strings.ToUpper(given))
			if resembles || r.Id == given || shortens(given, r.Id) {
				ids = append(ids, r.Id)
			}
		}
		return ids, res.GetNextPageToken(), err
	}
	return nameKind{plural: "intentions", page: page, short: shortIntentionID.MatchString, certain: shortens}
}

// intentionNamesToChange takes everything for a whole ID but the short form of one that a member has made.
func intentionNamesToChange() nameKind {
	k := intentionNames()
	k.whole = func(given string) bool { return !k.short(given) }
	return k
}

func federationNames() nameKind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, _ string) ([]string, string, error) {
		res, err := adminv1.NewFederationClient(conn).ListFederations(ctx, &adminv1.Empty{})
		return withPrefix(given, res.GetFederations(), (*adminv1.FederationRelationship).GetTrustDomain), "", err
	}
	return nameKind{plural: "trust domains", page: page}
}

// secretNames is not for secret get, which would hand a program the value of another secret. Nor is it for secret uses,
// which also answers for a secret that was destroyed.
func secretNames() nameKind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) ([]string, string, error) {
		folder := given[:strings.LastIndex(given, "/")+1]
		res, err := adminv1.NewSecretsClient(conn).ListSecrets(ctx,
			&adminv1.ListSecretsRequest{Prefix: folder, PageToken: token})
		return withPrefix(given, res.GetSecrets(), (*adminv1.SecretInfo).GetName), res.GetNextPageToken(), err
	}
	return nameKind{plural: "secrets", page: page}
}

func transitKeyNames() nameKind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) ([]string, string, error) {
		res, err := adminv1.NewTransitClient(conn).ListTransitKeys(ctx,
			&adminv1.ListTransitKeysRequest{PageToken: token})
		return withPrefix(given, res.GetKeys(), (*adminv1.TransitKey).GetName), res.GetNextPageToken(), err
	}
	return nameKind{plural: "keys", page: page}
}

func databaseNames() nameKind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, _ string) ([]string, string, error) {
		res, err := adminv1.NewDatabasesClient(conn).ListDatabases(ctx, &adminv1.ListDatabasesRequest{})
		return withPrefix(given, res.GetDatabases(), (*adminv1.Database).GetName), "", err
	}
	return nameKind{plural: "databases", page: page}
}

func namespaceNames() nameKind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, _ string) (names []string, _ string, _ error) {
		stream, err := adminv1.NewMeshClient(conn).ListMesh(ctx, &adminv1.ListMeshRequest{})
		for err == nil {
			var part *adminv1.ListMeshResponse
			if part, err = stream.Recv(); errors.Is(err, io.EOF) {
				return names, "", nil
			}
			if name := part.GetNamespace().GetName(); strings.HasPrefix(name, given) {
				names = append(names, name)
			}
		}
		return nil, "", err
	}
	// The name only filters a list, so the command would succeed with an unknown one.
	return nameKind{plural: "namespaces", page: page, whole: func(string) bool { return false }}
}
