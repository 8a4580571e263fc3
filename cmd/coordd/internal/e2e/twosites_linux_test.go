package e2e

import (
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
)

// These clusters send their Raft and arbiter traffic through this process, so other tests in it can
// delay their heartbeats. They run in parallel only with each other.
func TestTwoSites(t *testing.T) {
	tier.Require(t, tier.Integration)
	// These run alone, because a busy machine makes the emulators too slow for a failback.
	t.Run("JobsSurviveTheLossOfAWS", providerLoss{}.test)
	t.Run("OperatorContinuesWithOneOfTwoStores", testOperatorContinuesWithOneOfTwoStores)
	t.Run("PythonWorkerBillsEachDateOnce", func(t *testing.T) {
		sites.enter(t) // before the others, because it takes longest
		t.Parallel()
		testPythonWorkerBillsEachDateOnce(t)
	})
	idle := tier.Size(light, sites) // the next two use little CPU, except with the race detector
	t.Run("JobsSurviveSiteLossAtDefaults", func(t *testing.T) {
		integration(t, idle)
		siteLoss{leader: true, silent: true}.test(t)
	})
	t.Run("RestoreNeedsCompleteRead", func(t *testing.T) {
		integration(t, idle)
		testRestoreNeedsCompleteRead(t)
	})
	for name, test := range map[string]func(*testing.T){
		"ShortTotalPartitionPausesGrants":   testShortTotalPartitionPausesGrants,
		"SiteSplitFailsOverAndBack":         testSiteSplitFailsOverAndBack,
		"LongSiteSplitNeedsForce":           testLongSiteSplitNeedsForce,
		"JobResumesAfterSiteLoss":           testJobResumesAfterSiteLoss,
		"FormerHolderWriteBecomesConflict":  testFormerHolderWriteBecomesConflict,
		"JobSavesAtOneSiteUntilStateIsLost": testJobSavesAtOneSiteUntilStateIsLost,
		"JobSavesAtOneSiteWithDisks":        testJobSavesAtOneSiteWithDisks,
	} {
		t.Run(name, func(t *testing.T) {
			integration(t, sites)
			test(t)
		})
	}
}
