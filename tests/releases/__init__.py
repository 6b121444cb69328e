"""Earlier releases, which run beside this one."""
