package simulation

import (
	"context"
	"fmt"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
)

// notePublished remembers the newest bundle of any member that answers, before the cluster loses it.
func (c *cluster) notePublished() {
	for _, h := range c.members {
		ctx, cancel := context.WithTimeout(background, time.Second)
		res, err := h.admin().GetBundle(ctx, &adminv1.Empty{})
		if cancel(); err == nil && res.Bundle.Sequence > c.published.GetSequence() {
			c.published = res.Bundle
		}
	}
}

// checkSequence requires that the bundle is the newest one that was published before, or has a higher sequence.
func (c *cluster) checkSequence() error {
	res, err := c.intact().admin().GetBundle(background, &adminv1.Empty{})
	if err != nil {
		return err
	}
	was, is := c.published, res.Bundle
	switch {
	case is.Sequence < was.GetSequence():
		return fmt.Errorf("%s publishes sequence %d after %d", c.td, is.Sequence, was.Sequence)
	case is.Sequence == was.GetSequence() && !slices.Equal(keysOf(is), keysOf(was)):
		return fmt.Errorf("%s publishes sequence %d again, with other keys", c.td, is.Sequence)
	}
	c.published = is
	return nil
}

func keysOf(b *workloadv1.Bundle) (keys []string) {
	for _, root := range b.GetX509Authorities() {
		keys = append(keys, string(root))
	}
	for _, key := range b.GetJwtAuthorities() {
		keys = append(keys, key.Kid)
	}
	slices.Sort(keys)
	return keys
}
