package dev

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/server/change/manifest"
)

const (
	// agentName tells the agents of dev from any that the user has joined.
	agentName = "countersign-dev"
	// The agent's label lets an entry select it without matching the machines of a real cluster.
	labelKey, labelValue = "countersign", "dev"
	// owner marks the records of the files, so that the next start deletes those that the files no longer have.
	owner = "dev"
)

// checkFiles finds the faults that need no member, before anything is created.
func (d *Domain) checkFiles() error {
	if d.Files == nil {
		return nil
	}

	td, err := spiffeid.TrustDomainFromString(d.TrustDomain)
	if err != nil {
		return fmt.Errorf("%w: --trust-domain: %v", identity.ErrInvalid, err)
	}

	ofFiles, needsAgent := d.Files.TrustDomain(), slices.ContainsFunc(d.Files.Records, hasOnlyUnixSelectors)
	d.Files.Check(td, time.Now())
	err = d.Report(&adminv1.ApplyResponse{Faults: d.Files.Faults.Lines})
	switch {
	case err != nil && ofFiles != "" && ofFiles != td.Name() && d.hasData():
		return fmt.Errorf("%w\nThe files are for the trust domain %q, but this CA has %q. %s",
			err, ofFiles, td.Name(), d.startOver())
	case err != nil && needsAgent:
		return fmt.Errorf("%w\nTo select the development agent, add the selector agent:label:%s:%s",
			err, labelKey, labelValue)
	case err == nil && len(d.Files.Records) == 0:
		return fmt.Errorf("%w: the files of --apply contain no records. Add an entry, or omit the flag",
			identity.ErrInvalid)
	}
	return err
}

func hasOnlyUnixSelectors(r manifest.Record) bool {
	e, ok := r.Value.(*identity.Entry)
	return ok && !slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool {
		return !strings.HasPrefix(string(s), "unix:")
	})
}

// writeRecords applies the files or creates the user's entry, and prepares the agent's join.
func (d *Domain) writeRecords(ctx context.Context, agent *config.Agent) error {
	conn, err := grpc.NewClient(socketURL(d.adminSocket()), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return fmt.Errorf("connecting to the member: %w", err)
	}
	defer conn.Close()

	// Nobody rolls a development CA back, and its files may need the newest features.
	if _, err := adminv1.NewUpgradesClient(conn).FinishUpgrade(ctx, &adminv1.FinishUpgradeRequest{}); err != nil {
		return fmt.Errorf("raising the feature level: %w", api.FromStatus(err))
	}

	c := adminv1.NewAdminClient(conn)
	if d.Files != nil {
		err = d.applyFiles(ctx, conn)
	} else {
		err = d.createUserEntry(ctx, c)
	}
	if err != nil {
		return err
	}
	return replaceAgent(ctx, c, agent)
}

func (d *Domain) applyFiles(ctx context.Context, conn *grpc.ClientConn) error {
	options := &adminv1.ApplyOptions{Owner: owner, Prune: true, AllowMassDelete: true}
	answer, err := manifest.Apply(ctx, conn, d.Files.Records, options, false)
	if faults := d.Report(answer); faults != nil {
		return faults
	}
	if err != nil {
		return fmt.Errorf("applying the files: %w", api.FromStatus(err))
	}

	if err := d.deleteUserEntry(ctx, adminv1.NewAdminClient(conn)); err != nil {
		return fmt.Errorf("deleting the registration entry for your user: %w", api.FromStatus(err))
	}
	return nil
}

// userEntry gives an identity to all of the user's processes. Its selectors are sorted, as those of a stored entry are.
func (d *Domain) userEntry() *adminv1.Entry {
	uid := strconv.Itoa(os.Getuid())
	name := "uid-" + uid
	if u, err := user.Current(); err == nil && spiffeid.ValidatePathSegment(u.Username) == nil {
		name = u.Username
	}

	return &adminv1.Entry{
		SpiffeId:  "spiffe://" + d.TrustDomain + "/user/" + name,
		Selectors: []string{"agent:kind:join_token", "unix:uid:" + uid},
	}
}

func (d *Domain) createUserEntry(ctx context.Context, c adminv1.AdminClient) error {
	_, err := c.CreateEntry(ctx, d.userEntry())
	if err = api.FromStatus(err); err != nil && !errors.Is(err, identity.ErrExists) {
		return fmt.Errorf("creating the registration entry for your user: %w", err)
	}
	return nil
}

// deleteUserEntry deletes the entry of an earlier start without files. As the oldest entry, it would be the default
// identity. If the files have the same entry, it has an owner by now, and stays.
func (d *Domain) deleteUserEntry(ctx context.Context, c adminv1.AdminClient) error {
	own, page := d.userEntry(), &adminv1.ListRequest{}
	for {
		res, err := c.ListEntries(ctx, page)
		if err != nil {
			return err
		}

		for _, e := range res.Entries {
			if e.SpiffeId == own.SpiffeId && slices.Equal(e.Selectors, own.Selectors) && e.ManagedBy == "" {
				_, err := c.DeleteEntry(ctx, &adminv1.NameRequest{Name: e.Id})
				return err
			}
		}

		if res.NextPageToken == "" {
			return nil
		}
		page.PageToken = res.NextPageToken
	}
}

// replaceAgent prepares the join of a new agent. Unlike the previous agent's key, a new token still works after a ban,
// an eviction or an interrupted rotation. Every start repeats all steps, so a crash between them does no harm.
func replaceAgent(ctx context.Context, c adminv1.AdminClient, agent *config.Agent) error {
	if err := evictEarlierAgents(ctx, c); err != nil {
		return fmt.Errorf("evicting the previous agent: %w", api.FromStatus(err))
	}
	if err := os.Remove(agent.KeyFile); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("removing the previous agent's key: %w", err)
	}

	res, err := c.CreateToken(ctx, &adminv1.CreateTokenRequest{
		Purpose: identity.JoinAgent, Name: agentName, Labels: map[string]string{labelKey: labelValue},
	})
	if err != nil {
		return fmt.Errorf("creating the agent's join token: %w", api.FromStatus(err))
	}
	if err := durable.WriteFile(agent.Attest.JoinTokenFile, []byte(res.Token), 0o600); err != nil {
		return fmt.Errorf("saving the agent's join token: %w", err)
	}
	return nil
}

// evictEarlierAgents keeps a banned agent, because its record is the ban.
func evictEarlierAgents(ctx context.Context, c adminv1.AdminClient) error {
	page := &adminv1.ListRequest{}
	for {
		res, err := c.ListAgents(ctx, page)
		if err != nil {
			return err
		}

		for _, a := range res.Agents {
			if a.Name != agentName || a.Banned {
				continue
			}
			_, err := c.EvictAgent(ctx, &adminv1.NameRequest{Name: a.Id})
			if err != nil && !errors.Is(api.FromStatus(err), identity.ErrNotFound) { // it may just have been forgotten
				return err
			}
		}

		if res.NextPageToken == "" {
			return nil
		}
		page.PageToken = res.NextPageToken
	}
}
