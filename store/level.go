package store

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// Level is the highest level that this version knows. A cluster's level says which commands, records and fields all its
// members can apply. Every log begins at level 1. Level 2 adds set_level itself, admit_agent, the seal's terms, the
// lifecycle and rotation of authorities, other clusters' keys, downstream entries, admin roles, selectors of labels and
// owners, and federation. Level 3 adds the lasting keys of members and agents, tracking and forgetting absent agents,
// several issuers of a kube cluster, entries beside the default ID or with a subject, intentions, and the commands that
// schema.go lists for it. docs/dev/FORMATS.md lists what levels 4 to 11 add. The level is part of the state and only
// rises. Apply refuses a feature below its level. The Writer refuses a command before proposing it, because an older
// member would stop. For the same reason, the Writer must check for a field that needs more than featurelevel.Oldest.
const Level = 11

// The levels that additions need.
const (
	level2  = 2
	level3  = 3
	level4  = 4
	level5  = 5
	level6  = 6
	level7  = 7
	level8  = 8
	level9  = 9
	level10 = 10
	level11 = 11
)

// clusterRecord holds cluster-wide values under clusterKey. It is absent at level 1.
type clusterRecord struct {
	Level uint32 `json:"level"`
	// AliveAt is when a leader last reported the connected agents. AgentsFrom is the first such report after a long
	// gap: the cluster's downtime does not count as an agent's absence. Both need level 3.
	AliveAt    time.Time `json:"alive_at,omitzero"`
	AgentsFrom time.Time `json:"agents_from,omitzero"`
	// Mark is what new SVIDs carry. Untimed says that the present epoch began without an agreed time, so a lost one may
	// have had higher marks. Both need level 6.
	Mark    revocation.Mark `json:"mark,omitempty"`
	Untimed bool            `json:"untimed,omitempty"`
	// Name needs level 6: see Store.ClusterName.
	Name revocation.Cluster `json:"name,omitempty,string"`
}

const clusterKey = "cluster"

func (c *clusterRecord) check() error {
	if c.Level < level2 || c.Level > Level {
		return fmt.Errorf("%w: the stored state has feature level %d, but this version supports up to level %d. "+
			"Upgrade this member to the version that the other members run", identity.ErrInvalid, c.Level, Level)
	}
	return nil
}

func (t state) level() (uint32, error) {
	c, err := clusterTable.get(t, clusterKey)
	if err != nil || c == nil {
		return 1, err
	}
	return c.Level, c.check()
}

// cluster returns an empty record at level 1.
func (t state) cluster() (*clusterRecord, error) {
	c, err := clusterTable.get(t, clusterKey)
	if c == nil {
		c = new(clusterRecord)
	}
	return c, err
}

func levelOfCluster(c *clusterRecord) uint32 {
	if c.Mark != 0 || c.Untimed || c.Name != 0 {
		return level6
	}
	if !c.AliveAt.IsZero() || !c.AgentsFrom.IsZero() {
		return level3
	}
	return level2
}

func needLevel(have, need uint32, what string) error {
	if have >= need {
		return nil
	}
	return fmt.Errorf("%w: %s needs feature level %d, but the cluster is at level %d. Upgrade every member and "+
		"finish the upgrade. To see what is missing, run: `countersign cluster status`",
		identity.ErrPrecondition, what, need, have)
}

// Level returns the cluster's level; see the constant Level.
func (s *Store) Level() uint32 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.level
}

// SetLevel raises the cluster's level. The current level is no error; a lower one is ErrPrecondition. The caller must
// have checked that every member knows the level, because any other member stops at this command.
func (w *Writer) SetLevel(ctx context.Context, level uint32) error {
	if level < 1 || level > Level {
		return fmt.Errorf("%w: unknown feature level %d (this version supports 1 to %d)",
			identity.ErrInvalid, level, Level)
	}
	if level == w.store.Level() {
		return nil
	}
	return w.do(ctx, setLevel, time.Time{}, setLevelData{level})
}

type setLevelData struct {
	Level uint32 `json:"level"`
}

// known fails for a level above this version's, which stops the member.
func (d *setLevelData) known() error {
	if d.Level > Level {
		return fmt.Errorf("this release is too old for feature level %d (it supports up to level %d)", d.Level, Level)
	}
	return nil
}

// setLevel also rebuilds the bundle in the new level's order. Its contents and sequence stay the same.
func (a *applier) setLevel(d *setLevelData) (any, error) {
	if d.Level < a.level {
		return nil, fmt.Errorf("%w: the cluster is at feature level %d, which cannot be lowered",
			identity.ErrPrecondition, a.level)
	}
	if d.Level == a.level {
		return nil, nil
	}
	cluster, err := a.cluster()
	if err != nil {
		return nil, err
	}
	if a.level < level6 && d.Level >= level6 {
		if cluster.Mark, err = a.markAfterLevel5(); err != nil {
			return nil, err
		}
	}
	cluster.Level = d.Level
	if err := clusterTable.put(a, cluster); err != nil {
		return nil, err
	}
	a.level = d.Level
	now, err := a.trust()
	if err != nil {
		return nil, err
	}
	a.changed(change{level: d.Level, trust: now, mark: cluster.Mark})
	return nil, a.nameCluster()
}
