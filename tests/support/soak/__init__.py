"""A long run of calls with faults through one fence, to see whether the agent's memory levels off."""
